{{- if .Values.backup.enabled -}}
{{- $backup := .Values.backup -}}
{{- $hasTls := include "flaredb.tlsSecret" . -}}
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
      template:
        metadata:
          labels:
            {{- include "flaredb.releaseLabels" . | nindent 12 }}
            app.kubernetes.io/component: backup
        spec:
          {{- include "flaredb.pod" . | nindent 10 }}
          restartPolicy: Never
          {{- with $backup.serviceAccountName }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          containers:
            - name: backup
              {{- include "flaredb.container" (list . "backup") | nindent 14 }}
              {{- with $backup.envSecret }}
              envFrom:
                - secretRef: {name: {{ quote . }}}
              {{- end }}
              env:
                - name: BACKUP_TO
                  value: {{ $backup.s3 | trimSuffix "/" | default "/backups" | replace "$" "$$" | quote }}
                - name: BACKUP_NAME
                  value: {{ $backup.fileName | replace "$" "$$" | quote }}
                {{- with $backup.encryptTo }}
                - name: BACKUP_ENCRYPT_TO
                  value: {{ join "," . | quote }}
                {{- end }}
                - name: FLAREDB_ENDPOINTS
                  value: {{ include "flaredb.addresses" . }}
                {{- include "flaredb.credentialsEnv" . | trim | nindent 16 }}
                {{- with $backup.env }}
                {{- toYaml . | nindent 16 }}
                {{- end }}
              resources: {{- toYaml .Values.jobResources | nindent 16 }}
              volumeMounts:
                {{- if $backup.existingClaim }}
                - {name: backups, mountPath: /backups}
                {{- end }}
                {{- if $hasTls }}
                - {name: secrets, mountPath: /etc/flaredb/secrets, readOnly: true}
                {{- end }}
                - {name: tmp, mountPath: /tmp}
          volumes:
            {{- with $backup.existingClaim }}
            - name: backups
              persistentVolumeClaim: {claimName: {{ quote . }}}
            {{- end }}
            {{- if $hasTls }}
            {{- include "flaredb.secretsVolume" (list . "backup") | nindent 12 }}
            {{- end }}
            - name: tmp
              emptyDir: {}
{{- end }}
