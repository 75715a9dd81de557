{{- include "marmot.check" . }}
{{- $isSite := eq .Values.mode "site" }}
{{- $status := list "marmot" "status" .Values.database "--probe" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ toJson .Release.Name }}
  labels: {{- include "marmot.labels" . | nindent 4 }}
spec:
  serviceName: {{ toJson .Release.Name }}
  replicas: {{ include "marmot.replicas" . }}
  # A new cluster needs an answer from every pod, and the brokers need a majority. Updates still replace one at a time.
  podManagementPolicy: Parallel
  # Gives a restarted broker time to rejoin before a rolling update stops the next one.
  minReadySeconds: 15
  selector:
    matchLabels: {{- include "marmot.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "marmot.labels" . | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "marmot.podSettings" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ ternary 80 75 $isSite }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "marmot.selector" . | nindent 20 }}
      # A sidecar starts first to provide the database, and stops last to publish the application's final changes.
      {{ ternary "containers" "initContainers" $isSite }}:
        - {{- include "marmot.container" . | nindent 10 }}
          ports:
            - name: marmot
              containerPort: 4223
            {{- if $isSite }}
            - name: http
              containerPort: {{ include "marmot.httpPort" . }}
            {{- end }}
            {{- if .Values.metrics.enabled }}
            - name: metrics
              containerPort: 9180
            {{- end }}
          # Allows an hour to find the cluster and download the database. A site's health check does not include a new
          # node's wait for the brokers, so its startup probe does.
          startupProbe:
            exec:
              command: {{ include "marmot.literal" (append $status (ternary "readiness" "startup" $isSite)) }}
            periodSeconds: 5
            timeoutSeconds: 20
            failureThreshold: 720
          # Allows five more minutes, because a large transaction also makes Marmot unresponsive.
          livenessProbe:
            exec:
              command: {{ include "marmot.literal" (append $status "liveness") }}
            periodSeconds: 30
            timeoutSeconds: 20
            failureThreshold: 10
      {{- if $isSite }}
          readinessProbe:
            httpGet: { path: /.marmot/health, port: http }
            periodSeconds: 2
            timeoutSeconds: 5
          {{- include "marmot.stopDelay" . | nindent 10 }}
          {{- with .Values.command }}
          command: {{ include "marmot.literal" (concat (list "marmot" "serve" $.Values.database "--") .) }}
          {{- end }}
      {{- else }}
          readinessProbe:
            exec:
              command: {{ include "marmot.literal" (append $status "readiness") }}
            periodSeconds: 10
            timeoutSeconds: 20
          command: {{ include "marmot.literal" (list "marmot" .Values.database) }}
          restartPolicy: Always
      containers:
        - name: app
          image: {{ toJson .Values.image }}
          {{- with .Values.command }}
          command: {{ include "marmot.literal" . }}
          {{- end }}
          {{- with .Values.env }}
          env:
            {{- range $name, $value := . }}
            - name: {{ toJson $name }}
              value: {{ include "marmot.literal" $value }}
            {{- end }}
          {{- end }}
          {{- with .Values.envFrom }}
          envFrom: {{ toJson . }}
          {{- end }}
          {{- if .Values.port }}
          ports:
            - name: http
              containerPort: {{ include "marmot.httpPort" . }}
          readinessProbe:
            {{- with .Values.readinessPath }}
            httpGet: { path: {{ toJson . }}, port: http }
            {{- else }}
            tcpSocket: { port: http }
            {{- end }}
            periodSeconds: 2
            timeoutSeconds: 5
          {{- include "marmot.stopDelay" . | nindent 10 }}
          {{- end }}
          {{- include "marmot.containerSettings" . | nindent 10 }}
      {{- end }}
      volumes: {{- include "marmot.volumes" . | nindent 8 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: ["ReadWriteOnce"]
        {{- with .Values.storage.className }}
        storageClassName: {{ toJson . }}
        {{- end }}
        resources:
          requests:
            storage: {{ toJson .Values.storage.size }}
