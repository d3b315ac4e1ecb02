# A pod with the volume of kubernetes-backup.yaml, to restore a backup or to copy files in and out.
# See docs/kubernetes.md.
#
# First set `image:` as in kubernetes.yaml. Delete the pod afterwards: while it runs, a backup
# cannot start on another machine.

apiVersion: v1
kind: Pod
metadata:
  name: kvorum-backups
spec:
  restartPolicy: Never
  enableServiceLinks: false
  automountServiceAccountToken: false
  # As process 1, `sleep` ignores SIGTERM.
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: tools
      image: kvorum:0.4.0
      command: [sleep, infinity]
      workingDir: /backups
      env:
        - name: KVORUM_CLI_PASSWORD
          valueFrom: {secretKeyRef: {name: kvorum, key: password, optional: true}}
      resources:
        requests: {cpu: 100m, memory: 64Mi}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: backups, mountPath: /backups}
  volumes:
    - name: backups
      persistentVolumeClaim: {claimName: kvorum-backups}
