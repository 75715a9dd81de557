{{- if .Values.offline -}}
# Mounts a pod's volume without starting Marmot. It has no labels, so that the services do not select it.
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-offline
spec:
  {{- include "marmot.podSettings" . | nindent 2 }}
  hostname: {{ toJson .Values.offline }}
  terminationGracePeriodSeconds: 1
  containers:
    - {{- include "marmot.container" . | nindent 6 }}
      command: ["sleep", "infinity"]
  volumes:
    - name: data
      persistentVolumeClaim:
        claimName: data-{{ .Values.offline }}
    {{- include "marmot.volumes" . | nindent 4 }}
{{- end }}
