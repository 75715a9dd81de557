{{- $name := include "marmot.secretName" . }}
{{- if not (or .Values.existingSecret (lookup "v1" "Secret" .Release.Namespace $name)) -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ toJson $name }}
  labels: {{- include "marmot.labels" . | nindent 4 }}
  annotations:
    # A hook is not part of the release, so no upgrade, rollback or uninstallation changes it.
    helm.sh/hook: pre-install,pre-upgrade
data:
  secret: {{ randAlphaNum 48 | b64enc | toJson }}
  token: {{ randAlphaNum 48 | b64enc | toJson }}
{{- end }}
