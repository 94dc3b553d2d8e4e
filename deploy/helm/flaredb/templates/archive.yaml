{{- if (.Values.archive).enabled -}}
{{- $archive := .Values.archive -}}
{{- $to := $archive.s3 | default "/backups/archive" | trimSuffix "/" -}}
{{- $env := dict "ARCHIVE_TO" $to "ARCHIVE_EVERY" ($archive.every | default "1s") "ARCHIVE_KEEP" ($archive.keep | default "7d") -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "flaredb.name" . }}-archive
  labels: {{- include "flaredb.labels" . | nindent 4 }}
spec:
  # An archive has one follower at a time.
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels:
      {{- include "flaredb.releaseLabels" . | nindent 6 }}
      app.kubernetes.io/component: archive
  template: {{- include "flaredb.backupPod" (list . "archive" $archive $env) | nindent 4 }}
{{- end }}
