{{- define "flaredb.ports" -}}
- {name: grpc, port: 50051, targetPort: grpc}
- {name: http, port: 50061, targetPort: http}
{{- if .Values.redis.enabled }}
- {name: redis, port: 6379, targetPort: redis}
{{- end }}
{{- if (.Values.redis.sentinel).enabled }}
- {name: sentinel, port: 26379, targetPort: sentinel}
{{- end }}
{{- if (.Values.redis.cluster).enabled }}
- {name: redis-cluster, port: 7379, targetPort: redis-cluster}
{{- end }}
{{- end -}}
# For clients: routes to the ready stores.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "flaredb.name" . }}
  labels: {{- include "flaredb.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "flaredb.storeLabels" . | nindent 4 }}
  ports: {{- include "flaredb.ports" . | nindent 4 }}
---
# Gives each store a name. Stores must find each other before they can become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "flaredb.name" . }}-stores
  labels:
    {{- include "flaredb.labels" . | nindent 4 }}
    app.kubernetes.io/component: store
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "flaredb.storeLabels" . | nindent 4 }}
  ports: {{- include "flaredb.ports" . | nindent 4 }}
