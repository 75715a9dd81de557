apiVersion: v1
kind: Service
metadata:
  name: {{ toJson .Release.Name }}
  labels: {{- include "marmot.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Nodes must reach each other before they are ready.
  publishNotReadyAddresses: true
  selector: {{- include "marmot.selector" . | nindent 4 }}
  ports:
    - name: marmot
      port: 4223
    {{- if .Values.metrics.enabled }}
    - name: metrics
      port: 9180
    {{- end }}
{{- if .Values.port }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-web
  labels: {{- include "marmot.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  sessionAffinity: {{ .Values.service.sessionAffinity | default (eq .Values.mode "site" | ternary "None" "ClientIP") }}
  selector: {{- include "marmot.selector" . | nindent 4 }}
  ports:
    - name: http
      port: {{ int .Values.service.port }}
      targetPort: http
{{- end }}
