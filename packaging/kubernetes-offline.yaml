# Mounts the volume of a stopped pod of kubernetes.yaml, for commands that need a stopped Marmot. Replace the image, and
# `app-0` in both places. Add the variables and secrets of your store. See docs/operate/containers.md.
apiVersion: v1
kind: Pod
metadata:
  name: app-offline
spec:
  hostname: app-0
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: marmot
      image: registry.example/marmot:0.14.0
      command: ["sleep", "infinity"]
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop: ["ALL"]
      volumeMounts:
        - name: data
          mountPath: /data
  volumes:
    - name: data
      persistentVolumeClaim:
        claimName: data-app-0
