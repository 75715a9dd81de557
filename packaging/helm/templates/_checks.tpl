{{/* Rejects the values that values.schema.json cannot judge, or cannot explain. */}}
{{- define "marmot.check" -}}
{{- $isSite := eq .Values.mode "site" }}
{{- if not .Values.image }}
  {{- fail "Set `image` to your application's image, as in --set image=registry.example/shop:1.0.0." }}
{{- end }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" .Release.Name) }}
  {{- fail "The release's name becomes a host name. Begin it with a letter, and use at most 52 letters, digits and hyphens." }}
{{- end }}
{{- if and (not (kindIs "invalid" .Values.replicas)) (lt (int .Values.replicas) 3) }}
  {{- fail "`replicas` must be at least 3. To run fewer pods afterwards, see \"Scale\" in docs/operate/containers.md." }}
{{- end }}
{{- if has (int .Values.port) (list 4222 4223 9180) }}
  {{- fail "Marmot uses the ports 4222, 4223 and 9180. Set `port` to another one." }}
{{- end }}
{{- if and (not .Values.port) (or $isSite .Values.readinessPath) }}
  {{- fail "A site and `readinessPath` need the application's HTTP port. Set `port`." }}
{{- end }}
{{- if and $isSite .Values.sidecarImage }}
  {{- fail "A site has no sidecar. Remove `sidecarImage`, or set `mode` to sidecar." }}
{{- end }}
{{- if and (not $isSite) .Values.trustedProxies }}
  {{- fail "A sidecar receives no requests, so `trustedProxies` has no effect. Configure the application instead." }}
{{- end }}
{{- if and .Values.store.url .Values.store.claim }}
  {{- fail "Set only one of `store.url` and `store.claim`." }}
{{- end }}
{{- range append .Values.uploads .Values.database }}
  {{- if not (hasPrefix "/data/" (clean .)) }}
    {{- fail (printf "%q is not below /data, so a restart would lose it." .) }}
  {{- end }}
{{- end }}
{{- if and .Values.offline (not (regexMatch (printf "^%s-[0-9]+$" .Release.Name) .Values.offline)) }}
  {{- fail (printf "`offline` must be the name of a pod, such as %s-0." .Release.Name) }}
{{- end }}
{{- $own := include "marmot.variables" . | fromYaml }}
{{- $membership := "^MARMOT_(JOIN|CREATE|START_OVER|EPHEMERAL|LISTEN|BROKER|(NATS|LEAF)_URL|(BROKER|ADVERTISE)_ADDR|CLUSTER_.*|PEER.*)$" }}
{{- range $name, $_ := .Values.env }}
  {{- if regexMatch $membership $name }}
    {{- fail (printf "Remove %s from `env`. The chart decides how the pods form their cluster." $name) }}
  {{- else if hasKey $own $name }}
    {{- fail (printf "Remove %s from `env`. The chart sets it from its other values." $name) }}
  {{- end }}
{{- end }}
{{- end }}
