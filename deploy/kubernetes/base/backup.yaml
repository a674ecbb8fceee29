apiVersion: batch/v1
kind: CronJob
metadata:
  name: holdfast-backup
  labels: &labels
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/component: backup
spec:
  schedule: "0 2 * * *"
  timeZone: Etc/UTC
  # A backup location has one writer at a time.
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        metadata:
          labels: *labels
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
            seccompProfile: { type: RuntimeDefault }
          containers:
            - name: backup
              image: holdfast
              command: [sh, -ec]
              args:
                - |
                  holdfast backup create "${BACKUP_URL:=/backups/holdfast}" --full-every 7d
                  holdfast backup prune "$BACKUP_URL" --older-than 14d
              envFrom:
                # Can set BACKUP_URL and the AWS_* variables.
                - secretRef: { name: holdfast-backup, optional: true }
              env:
                - { name: HOLDFAST_ROUTER, value: "https://holdfast:7400" }
                - { name: HOLDFAST_PLACEMENT, value: "https://holdfast:7410" }
                - { name: HOLDFAST_CA, value: /etc/holdfast/tls/ca.pem }
                - { name: HOLDFAST_CERT, value: /etc/holdfast/tls/backup.pem }
                - { name: HOLDFAST_CERT_KEY, value: /etc/holdfast/tls/backup-key.pem }
              resources:
                requests: { cpu: 100m, memory: 256Mi }
                limits: { memory: 1Gi }
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: { drop: [ALL] }
              volumeMounts:
                - { name: backups, mountPath: /backups }
                - { name: tls, mountPath: /etc/holdfast/tls, readOnly: true }
                # A differential backup needs temporary space.
                - { name: tmp, mountPath: /tmp }
          volumes:
            - name: backups
              persistentVolumeClaim: { claimName: holdfast-backup }
            - name: tls
              secret: { secretName: holdfast-backup-tls, defaultMode: 0440 }
            - name: tmp
              emptyDir: {}
