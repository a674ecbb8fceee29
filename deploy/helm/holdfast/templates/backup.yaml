{{- if .Values.backup.enabled }}
{{- $name := include "holdfast.fullname" . }}
{{- $backup := .Values.backup -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  namespace: {{ .Release.Namespace }}
  labels: {{- include "holdfast.labels" (list . "backup") | nindent 4 }}
spec:
  schedule: {{ quote $backup.schedule }}
  timeZone: {{ quote $backup.timeZone }}
  # A backup location has one writer at a time.
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        metadata:
          labels: {{- include "holdfast.podLabels" (list . "backup") | nindent 12 }}
        spec:
          {{- include "holdfast.pod" . | nindent 10 }}
          restartPolicy: Never
          automountServiceAccountToken: false
          containers:
            - name: backup
              {{- include "holdfast.container" . | nindent 14 }}
              command: [sh, -ec]
              args:
                - |
                  : "${BACKUP_URL:=$DEFAULT_URL}"
                  holdfast backup create "$BACKUP_URL" --full-every {{ $backup.fullEvery }}
                  holdfast backup prune "$BACKUP_URL" --older-than {{ $backup.retention }}
              envFrom:
                # Can set BACKUP_URL and the AWS_* variables.
                - secretRef:
                    name: {{ default (print $name "-backup") $backup.existingSecret }}
                    optional: {{ empty $backup.existingSecret }}
              env:
                - { name: DEFAULT_URL, value: {{ quote $backup.url }} }
                - { name: HOLDFAST_ROUTER, value: "https://{{ $name }}:7400" }
                - { name: HOLDFAST_PLACEMENT, value: "https://{{ $name }}:7410" }
                - { name: HOLDFAST_CA, value: /etc/holdfast/tls/ca.crt }
                - { name: HOLDFAST_CERT, value: /etc/holdfast/tls/tls.crt }
                - { name: HOLDFAST_CERT_KEY, value: /etc/holdfast/tls/tls.key }
              resources: {{- toYaml $backup.resources | nindent 16 }}
              volumeMounts:
                - { name: tls, mountPath: /etc/holdfast/tls, readOnly: true }
                # A differential backup needs temporary space.
                - { name: tmp, mountPath: /tmp }
                {{- if $backup.persistence.enabled }}
                - { name: backups, mountPath: /backups }
                {{- end }}
          volumes:
            - name: tls
              secret:
                secretName: {{ $name }}-backup-tls
                defaultMode: 288 # 0440
            - name: tmp
              emptyDir: {}
            {{- if $backup.persistence.enabled }}
            - name: backups
              persistentVolumeClaim:
                claimName: {{ default (print $name "-backup") $backup.persistence.existingClaim }}
            {{- end }}
{{- if and $backup.persistence.enabled (not $backup.persistence.existingClaim) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-backup
  namespace: {{ .Release.Namespace }}
  labels: {{- include "holdfast.labels" (list . "backup") | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec: {{- include "holdfast.claim" $backup.persistence | nindent 2 }}
{{- end }}
{{- end }}
