{{- /*
An empty pod creates a cluster only if all of these names answer that they have none. The list therefore has the first
three pods however few run, every pod that has left a volume behind, and the service for those that were added later.
Pods read it at their start, so a change restarts none.
*/}}
{{- $count := max 3 (include "marmot.replicas" .) }}
{{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
  {{- if regexMatch (printf "^data-%s-[0-9]+$" $.Release.Name) .metadata.name }}
    {{- $count = max $count (splitList "-" .metadata.name | last | atoi | add1) }}
  {{- end }}
{{- end }}
{{- $domain := include "marmot.domain" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-peers
  labels: {{- include "marmot.labels" . | nindent 4 }}
data:
  peers: {{ range until (int $count) }}{{ $.Release.Name }}-{{ . }}.{{ $domain }},{{ end }}{{ $domain }}
