# A daily backup of the cluster of kubernetes.yaml, to a volume of its own.
#
#   kubectl apply -f kubernetes-backup.yaml
#   kubectl create job --from=cronjob/kvorum-backup first-backup
#
# First set `image:` as in kubernetes.yaml, and review the lines marked "Choose".

apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: kvorum-backups
spec:
  accessModes: [ReadWriteOnce]
  # Choose. It holds one backup more than are kept.
  resources: {requests: {storage: 50Gi}}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: kvorum-backup
spec:
  # Choose. The alert KvorumBackupOverdue expects one a day.
  schedule: "0 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # Choose: less than the time between two backups. A pod that stays Pending would block all later ones.
      activeDeadlineSeconds: 72000
      template:
        metadata:
          # Not the label of the nodes, which their Services select.
          labels: {app.kubernetes.io/name: kvorum-backup}
        spec:
          restartPolicy: Never
          enableServiceLinks: false
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: kvorum:0.4.0
              # Choose: the number of backups to keep.
              args: [backup, /backups, --keep, "7", --host, kvorum]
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
