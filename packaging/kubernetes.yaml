# Runs an application with a replicated database in each pod. Marmot is a native sidecar (Kubernetes 1.29 or newer):
# it starts first to provide the database, and stops last to publish the application's final changes.
#
# Replace the registry.example images with your own. The first pod runs the broker. Once it is ready, invite the others:
#
#     kubectl exec app-0 --container marmot -- \
#       marmot invite /data/app.db --uses 100 --expires 365d --address app-0.app:4223 > invitation
#     kubectl create secret generic app-invitation --from-file=invitation
#
# Until then, the other pods keep restarting. Keep the secret. If the pod that issued it loses its volume, that pod stays
# unready until you replace the secret; see docs/operate/containers.md.
apiVersion: v1
kind: Service
metadata:
  name: app
  labels:
    app: app
spec:
  clusterIP: None
  # Nodes must be reachable in order to join, which happens before their applications are ready.
  publishNotReadyAddresses: true
  selector:
    app: app
  ports:
    - name: marmot
      port: 4223
---
# The brokers need a majority, so a drain evicts one pod at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: app
  labels:
    app: app
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app: app
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: app
  labels:
    app: app
spec:
  serviceName: app
  replicas: 3
  # After a full stop, the brokers need each other for a majority. Rolling updates still replace one pod at a time.
  podManagementPolicy: Parallel
  # Gives a restarted broker time to rejoin before a rolling update stops the next one.
  minReadySeconds: 15
  selector:
    matchLabels:
      app: app
  template:
    metadata:
      labels:
        app: app
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 75
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        # Otherwise each mount would make the keys in the data directory accessible to the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 1
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app: app
      initContainers:
        - name: marmot
          image: registry.example/marmot:0.13.0
          restartPolicy: Always
          command: ["sh", "-c"]
          args:
            - |
                case "$HOSTNAME" in
                  *-0)
                    # Once there is an invitation, the cluster exists, and an empty volume must not start another.
                    [ -e /cluster/invitation ] || exec marmot /data/app.db --create
                    [ ! -d /data/app.db-marmot/nats ] || exec marmot /data/app.db
                    ;;
                esac
                exec marmot /data/app.db --join /cluster/invitation
          ports:
            - name: marmot
              containerPort: 4223
          # Delays the application's start until changes are captured. Allows an hour to download the database.
          startupProbe:
            exec:
              command: ["marmot", "status", "/data/app.db", "--probe", "startup"]
            periodSeconds: 5
            timeoutSeconds: 20
            failureThreshold: 720
          # Takes the pod out of service if its node is blocked, but not for a broker outage or a pending migration.
          readinessProbe:
            exec:
              command: ["marmot", "status", "/data/app.db", "--probe", "readiness"]
            periodSeconds: 10
            timeoutSeconds: 20
          # Restarts Marmot if it is unresponsive. Allows five more minutes, because a large transaction also blocks it.
          livenessProbe:
            exec:
              command: ["marmot", "status", "/data/app.db", "--probe", "liveness"]
            periodSeconds: 30
            timeoutSeconds: 20
            failureThreshold: 10
          # Marmot and its broker adapt to the limit. They use about 100 MB, and need 200 MB for large transfers. Each
          # probe or other command takes up to 100 MB more while it runs.
          resources: &resources
            requests:
              cpu: 100m
              memory: 256Mi
            limits:
              memory: 1Gi
          securityContext: &locked
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: data
              mountPath: /data
            - name: temporary
              mountPath: /tmp
            - name: invitation
              mountPath: /cluster
              readOnly: true
      containers:
        - name: app
          image: registry.example/app:1.0.0
          env:
            - name: DATABASE
              value: /data/app.db
          resources: *resources
          securityContext: *locked
          volumeMounts:
            - name: data
              mountPath: /data
            - name: temporary
              mountPath: /tmp
      volumes:
        - name: temporary
          emptyDir: {}
        - name: invitation
          secret:
            secretName: app-invitation
            optional: true
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 10Gi
