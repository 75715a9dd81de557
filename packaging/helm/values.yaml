# See docs/operate/containers.md. The release's name is that of the StatefulSet, so `shop` has the pod `shop-0`.

# Required: the application's image, which has `marmot` in its PATH.
image: ""
imagePullPolicy: IfNotPresent
# The names of Secrets for a private registry.
imagePullSecrets: []

# With `site`, Marmot runs the application and receives its requests. With `sidecar`, it runs in a container of its own.
mode: site
# The image of that container, if the application's has no `marmot`.
sidecarImage: ""

# The application's command and arguments. Without it, the image's own command runs, which for a site is `marmot serve`.
command: []
# The application's HTTP port. For a sidecar, 0 means that it has none.
port: 3000
# A path that succeeds once the application is ready, such as /healthz. Without it, listening on the port is enough.
readinessPath: ""
# Variables, whose values must be strings. Those that begin with MARMOT_ set Marmot's options.
env: {}
# Secrets and ConfigMaps with more variables for the application, as in a container's `envFrom`.
envFrom: []

# The database, and the directories whose files replicate with it. All must be below /data.
database: /data/app.db
uploads: []

# The addresses or networks of the proxies in front of a site, whose X-Forwarded-* headers it keeps.
trustedProxies: []

store:
  # The location of the backup, such as s3://bucket/shop?region=eu-west-1. Pods keep their store until this is "off".
  url: ""
  # A Secret with the keys `id` and `secret`: an S3 access key, or a WebDAV user and password.
  credentialsSecret: ""
  # A Secret with the key `passphrase`, which encrypts the backup.
  passphraseSecret: ""
  # Instead of a URL: an existing PersistentVolumeClaim that all pods can mount at once.
  claim: ""

metrics:
  # Serves /metrics and the dashboard on the port `metrics`, 9180. Requests need the `token` of the release's Secret.
  enabled: false

# The service for visitors, which is named after the release, as in `shop-web`.
service:
  type: ClusterIP
  port: 80
  annotations: {}
  # By default, a sidecar's visitors stay on one pod (ClientIP) to see their own writes. A site's need not (None).
  sessionAffinity: ""

# At least 3. Without a value, an installation has three pods, and an upgrade keeps the number of `kubectl scale`.
replicas: null

# Each pod's volume. Kubernetes rejects a change of these after the installation.
storage:
  size: 10Gi
  className: ""

# A Secret of your own with the key `secret`, and `token` for metrics. Without it, the chart generates one. Set it if
# your tool renders the chart without access to the cluster, because each rendering would generate another.
existingSecret: ""

# The name of a stopped pod. Its volume is mounted in a pod without Marmot, such as `shop-offline`, for your commands.
offline: ""

# These apply to each container. Marmot and its broker adapt to the limit. They use about 100 MB, and need 200 MB for
# large transfers. Each probe or other command takes up to 100 MB more while it runs.
resources:
  requests:
    cpu: 100m
    memory: 256Mi
  limits:
    memory: 1Gi
# The user and group ID of all containers.
user: 65532
# Only /data and /tmp are writable, so that the application cannot store files where a restart would lose them.
readOnlyRootFilesystem: true

# These have their usual meaning in a pod. Every container gets the mounts.
podAnnotations: {}
serviceAccountName: ""
nodeSelector: {}
tolerations: []
volumes: []
volumeMounts: []
