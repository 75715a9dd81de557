{{- define "marmot.selector" -}}
app.kubernetes.io/name: marmot
app.kubernetes.io/instance: {{ toJson .Release.Name }}
{{- end }}

{{- define "marmot.labels" -}}
{{ include "marmot.selector" . }}
app.kubernetes.io/managed-by: {{ toJson .Release.Service }}
{{- end }}

{{/* Quotes a string or a list for a container's command or variables, in which Kubernetes would expand $(NAME). */}}
{{- define "marmot.literal" -}}
{{ toJson . | replace "$" "$$" }}
{{- end }}

{{/* The name of the headless service. Without its suffix, a missing pod `shop-0.shop` would be a public domain. */}}
{{- define "marmot.domain" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "marmot.secretName" -}}
{{ .Values.existingSecret | default (printf "%s-peers" .Release.Name) }}
{{- end }}

{{/* The port to which visitors are sent. A site's proxy shares the pod's ports with the application. */}}
{{- define "marmot.httpPort" -}}
{{ if eq .Values.mode "sidecar" }}{{ int .Values.port }}{{ else if eq (int .Values.port) 8080 }}8081{{ else }}8080{{ end }}
{{- end }}

{{/* Services and ingresses send requests for some seconds after a pod has begun to stop. */}}
{{- define "marmot.stopDelay" -}}
lifecycle:
  preStop:
    sleep: { seconds: 5 }
{{- end }}

{{/* `offline` must not start the pods that the operator has stopped. */}}
{{- define "marmot.replicas" -}}
{{- $current := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- if and $current (or .Values.offline (not .Values.replicas)) }}
  {{- int $current.spec.replicas }}
{{- else if .Values.offline }}
  {{- 0 }}
{{- else }}
  {{- .Values.replicas | default 3 | int }}
{{- end }}
{{- end }}
