{{- $name := include "flaredb.name" . -}}
{{- $hasTls := include "flaredb.tlsSecret" . -}}
# Tells a drained store whether it is wanted (files/start.sh). It is a hook so that it changes before the drain starts.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-target
  labels: {{- include "flaredb.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade,pre-rollback
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation
data:
  replicas: {{ int .Values.replicas | quote }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-drain
  labels: {{- include "flaredb.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    # A failed job stays for a day, for its log.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        {{- include "flaredb.releaseLabels" . | nindent 8 }}
        app.kubernetes.io/component: drain
    spec:
      {{- include "flaredb.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: drain
          {{- include "flaredb.container" (list . "drain") | nindent 10 }}
          env:
            - name: STATEFULSET
              value: {{ quote $name }}
            - name: DOMAIN
              value: {{ include "flaredb.domain" . }}
            - name: SERVICE
              value: {{ include "flaredb.host" . }}:50051
            # Helm has not changed this ConfigMap yet.
            - name: CURRENT_REPLICAS
              valueFrom:
                configMapKeyRef: {name: {{ $name }}, key: replicas, optional: true}
            - name: TARGET_REPLICAS
              value: {{ int .Values.replicas | quote }}
            - name: CURRENT_CHECKSUM
              valueFrom:
                configMapKeyRef: {name: {{ $name }}, key: podChecksum, optional: true}
            - name: TARGET_CHECKSUM
              value: {{ include "flaredb.podChecksum" . | quote }}
            - name: CURRENT_TLS
              valueFrom:
                configMapKeyRef: {name: {{ $name }}, key: tls, optional: true}
            - name: TARGET_TLS
              value: {{ include "flaredb.tls" . | quote }}
            - name: SKIP_QUORUM_CHECK
              value: {{ .Values.skipQuorumCheck | default false | quote }}
            - name: DRAIN_TIMEOUT
              value: {{ quote .Values.drain.timeout }}
            - name: FLAREDB_ENDPOINTS
              value: {{ include "flaredb.addresses" . }}
            {{- include "flaredb.credentialsEnv" . | trim | nindent 12 }}
          resources: {{- toYaml .Values.jobResources | nindent 12 }}
          {{- if $hasTls }}
          volumeMounts:
            - {name: secrets, mountPath: /etc/flaredb/secrets, readOnly: true}
      volumes: {{- include "flaredb.secretsVolume" (list . "drain") | nindent 8 }}
          {{- end }}
