# Runs an application with a replicated database in each pod. Marmot is a native sidecar (Kubernetes 1.29 or newer):
# it starts first to provide the database, and stops last to publish the application's final changes.
#
# Replace the registry.example images with your own. Then generate the cluster's secret, and apply this file:
#
#     openssl rand -hex 32 | kubectl create secret generic app-peers --from-file=secret=/dev/stdin
#     kubectl apply --filename kubernetes.yaml
#
# See docs/operate/containers.md, which also describes the Helm chart.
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
  # A new cluster needs an answer from every pod, and the brokers need a majority. Updates still replace one at a time.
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
          image: registry.example/marmot:0.14.0
          restartPolicy: Always
          command: ["marmot", "/data/app.db"]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: NAMESPACE
              valueFrom:
                fieldRef: { fieldPath: metadata.namespace }
            - name: DOMAIN
              value: app.$(NAMESPACE).svc
            # An empty pod creates a cluster only if all of these answer that they have none. Add the pods beyond the
            # third, but never remove one that has a volume.
            - name: MARMOT_PEERS
              value: app-0.$(DOMAIN),app-1.$(DOMAIN),app-2.$(DOMAIN),$(DOMAIN)
            - name: MARMOT_PEER_SECRET_FILE
              value: /cluster/secret
            # A pod's address changes at each start, and other pods cannot resolve its bare host name.
            - name: MARMOT_ADVERTISE_ADDR
              value: $(POD_NAME).$(DOMAIN):4223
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
            - name: peers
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
        - name: peers
          secret:
            secretName: app-peers
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 10Gi
