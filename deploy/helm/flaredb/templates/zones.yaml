{{- with .Values.zone.preferred -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "flaredb.name" $ }}-zones
  labels: {{- include "flaredb.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    # A failed job stays for a day, for its log.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        {{- include "flaredb.releaseLabels" $ | nindent 8 }}
        app.kubernetes.io/component: zones
    spec:
      {{- include "flaredb.pod" $ | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: zones
          {{- include "flaredb.container" (list $ "zones") | nindent 10 }}
          env:
            - name: PREFERRED_ZONES
              value: {{ join "," . | quote }}
            - name: FLAREDB_ENDPOINTS
              value: {{ include "flaredb.addresses" $ }}
            {{- include "flaredb.credentialsEnv" $ | trim | nindent 12 }}
          resources: {{- toYaml $.Values.jobResources | nindent 12 }}
          {{- if include "flaredb.tlsSecret" $ }}
          volumeMounts:
            - {name: secrets, mountPath: /etc/flaredb/secrets, readOnly: true}
      volumes: {{- include "flaredb.secretsVolume" (list $ "zones") | nindent 8 }}
          {{- end }}
{{- end }}
