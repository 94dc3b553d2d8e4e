{{- /* The join list is here and not in the pod template, so that scaling restarts no store. */ -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "flaredb.name" . }}
  labels: {{- include "flaredb.labels" . | nindent 4 }}
data:
  replicas: {{ int .Values.replicas | quote }}
  addresses: {{ include "flaredb.addresses" . | quote }}
  zones: {{ join " " .Values.zone.byOrdinal | quote }}
  tls: {{ include "flaredb.tls" . | quote }}
  auth: {{ include "flaredb.auth" . | quote }}
  podChecksum: {{ include "flaredb.podChecksum" . | quote }}
  flaredb.toml: {{ toJson .Values.config }}
