{{- if .Values.backup.enabled -}}
{{- $backup := .Values.backup -}}
{{- $env := dict "BACKUP_TO" ($backup.s3 | trimSuffix "/" | default "/backups") "BACKUP_NAME" $backup.fileName -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "flaredb.name" . }}-backup
  labels: {{- include "flaredb.labels" . | nindent 4 }}
spec:
  schedule: {{ quote $backup.schedule }}
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 4
      # A job that hangs must not block the next day's.
      activeDeadlineSeconds: 43200
      template: {{- include "flaredb.backupPod" (list . "backup" $backup $env) | nindent 8 }}
{{- end }}
