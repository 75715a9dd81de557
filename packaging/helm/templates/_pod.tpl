{{/* The parts that the StatefulSet's pods have in common with the pod for offline commands. */}}

{{- define "marmot.podSettings" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: {{ int .Values.user }}
  runAsGroup: {{ int .Values.user }}
  fsGroup: {{ int .Values.user }}
  # Otherwise each mount would make the keys in the data directory accessible to the group.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ toJson . }}
  {{- end }}
{{- end }}
{{- range $name, $value := pick .Values "serviceAccountName" "nodeSelector" "tolerations" }}
{{- if $value }}
{{ $name }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* All volumes but `data`. A pod waits for a missing Secret, and sees a changed one without a restart. */}}
{{- define "marmot.volumes" -}}
- name: temporary
  emptyDir: {}
- name: peers
  secret:
    secretName: {{ include "marmot.secretName" . | toJson }}
    defaultMode: 0440
{{- with .Values.store.credentialsSecret }}
- name: store-credentials
  secret:
    secretName: {{ toJson . }}
    defaultMode: 0440
{{- end }}
{{- with .Values.store.passphraseSecret }}
- name: store-passphrase
  secret:
    secretName: {{ toJson . }}
    defaultMode: 0440
{{- end }}
{{- with .Values.store.claim }}
- name: store
  persistentVolumeClaim:
    claimName: {{ toJson . }}
{{- end }}
{{- range .Values.volumes }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* Ends with the list of mounts, which the caller may continue. */}}
{{- define "marmot.containerSettings" -}}
imagePullPolicy: {{ .Values.imagePullPolicy }}
resources: {{ toJson .Values.resources }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: {{ toJson .Values.readOnlyRootFilesystem }}
  capabilities:
    drop: ["ALL"]
volumeMounts:
  - name: data
    mountPath: /data
  - name: temporary
    mountPath: /tmp
  {{- range .Values.volumeMounts }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{/* The options that follow from the values, as a map. */}}
{{- define "marmot.variables" -}}
MARMOT_PEER_SECRET_FILE: /cluster/secret
{{- with .Values.uploads }}
MARMOT_FILES: {{ join "," . | toJson }}
{{- end }}
{{- if eq .Values.mode "site" }}
MARMOT_PROXY: 0.0.0.0:{{ include "marmot.httpPort" . }}
MARMOT_PROXY_TARGET: http://127.0.0.1:{{ int .Values.port }}
{{- with .Values.readinessPath }}
MARMOT_PROXY_READY: {{ toJson . }}
{{- end }}
{{- with .Values.trustedProxies }}
MARMOT_PROXY_TRUST: {{ join "," . | toJson }}
{{- end }}
{{- end }}
{{- with .Values.store }}
{{- if or .url .claim }}
MARMOT_STORE: {{ .url | default "/store" | toJson }}
{{- end }}
{{- if .credentialsSecret }}
MARMOT_STORE_SECRET_FILE: /store-credentials/secret
{{- end }}
{{- if .passphraseSecret }}
MARMOT_STORE_PASSPHRASE_FILE: /store-passphrase/passphrase
{{- end }}
{{- end }}
{{- if .Values.metrics.enabled }}
MARMOT_HTTP: 0.0.0.0:9180
MARMOT_HTTP_TOKEN_FILE: /cluster/token
{{- end }}
{{- end }}

{{/* The container that has Marmot, without its command, ports and probes. */}}
{{- define "marmot.container" -}}
{{- $isSite := eq .Values.mode "site" -}}
name: marmot
image: {{ .Values.sidecarImage | default .Values.image | toJson }}
env:
  - name: MARMOT_PEERS
    valueFrom:
      configMapKeyRef: { name: {{ .Release.Name }}-peers, key: peers }
  - name: POD_NAME
    valueFrom:
      fieldRef: { fieldPath: metadata.name }
  # A pod's address changes at each start, and other pods cannot resolve its bare host name.
  - name: MARMOT_ADVERTISE_ADDR
    value: $(POD_NAME).{{ include "marmot.domain" . }}:4223
  {{- with .Values.store.credentialsSecret }}
  - name: MARMOT_STORE_KEY_ID
    valueFrom:
      secretKeyRef: { name: {{ toJson . }}, key: id }
  {{- end }}
  {{- range $name, $value := merge (include "marmot.variables" . | fromYaml) .Values.env }}
  {{- if or $isSite (hasPrefix "MARMOT_" $name) }}
  - name: {{ toJson $name }}
    value: {{ include "marmot.literal" $value }}
  {{- end }}
  {{- end }}
{{- if and $isSite .Values.envFrom }}
envFrom: {{ toJson .Values.envFrom }}
{{- end }}
{{ include "marmot.containerSettings" . }}
  - name: peers
    mountPath: /cluster
    readOnly: true
  {{- if .Values.store.credentialsSecret }}
  - name: store-credentials
    mountPath: /store-credentials
    readOnly: true
  {{- end }}
  {{- if .Values.store.passphraseSecret }}
  - name: store-passphrase
    mountPath: /store-passphrase
    readOnly: true
  {{- end }}
  {{- if .Values.store.claim }}
  - name: store
    mountPath: /store
  {{- end }}
{{- end }}
