{{- $name := include "flaredb.name" . -}}
{{- $hasTls := include "flaredb.tlsSecret" . -}}
{{- $issuesCertificate := eq (include "flaredb.tls" .) "generated" -}}
{{- $scheme := empty $hasTls | ternary "HTTP" "HTTPS" -}}
{{- $any := .Values.ipv6 | ternary "[::]" "0.0.0.0" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "flaredb.labels" . | nindent 4 }}
spec:
  replicas: {{ int .Values.replicas }}
  serviceName: {{ $name }}-stores
  # No store is ready before a quorum runs. Upgrades still replace one pod at a time.
  podManagementPolicy: Parallel
  minReadySeconds: {{ int .Values.minReadySeconds }}
  # With Delete, `kubectl scale --replicas 0` would destroy all data.
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels: {{- include "flaredb.storeLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "flaredb.storeLabels" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations: {{- merge (dict "checksum/config" (sha256sum .Values.config)) .Values.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "flaredb.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ add .Values.shutdownDelaySeconds 30 }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ eq .Values.spread.zones "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels: {{- include "flaredb.storeLabels" . | nindent 14 }}
      affinity:
        {{- with .Values.nodeAffinity }}
        nodeAffinity: {{- toYaml . | nindent 10 }}
        {{- end }}
        podAntiAffinity:
          {{- $stores := dict "matchLabels" (include "flaredb.storeLabels" . | fromYaml) }}
          {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $stores }}
          {{- if eq .Values.spread.nodes "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: {{- list $term | toYaml | nindent 12 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{- toYaml $term | nindent 16 }}
          {{- end }}
      {{- if $issuesCertificate }}
      initContainers:
        - name: certificate
          {{- include "flaredb.container" (list . "certificate") | nindent 10 }}
          args:
            {{- include "flaredb.dnsNames" . | nindent 12 }}
            - 127.0.0.1
            {{- range .Values.tls.hosts }}
            - {{ quote . }}
            {{- end }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: authority, mountPath: /etc/flaredb/authority, readOnly: true}
            - {name: certificate, mountPath: /etc/flaredb/certificate}
      {{- end }}
      containers:
        - name: store
          {{- include "flaredb.container" (list . "start") | nindent 10 }}
          args:
            - --store-id=auto
            - --join=$(FLAREDB_ENDPOINTS)
            - --bootstrap-expect=$(REPLICAS)
            - --advertise-addr=$(POD_NAME).{{ include "flaredb.domain" . }}:50051
            - "--addr={{ $any }}:50051"
            - "--http-addr={{ $any }}:50061"
            - --shutdown-delay={{ int .Values.shutdownDelaySeconds }}s
            {{- if .Values.redis.enabled }}
            - "--resp-addr={{ $any }}:6379"
            {{- end }}
            {{- /* Both announce the host of --advertise-addr. Values reused from chart 0.3.0 lack their keys. */}}
            {{- if (.Values.redis.sentinel).enabled }}
            - "--sentinel-addr={{ $any }}:26379"
            {{- with .Values.redis.sentinel.name }}
            - --sentinel-name={{ . }}
            {{- end }}
            {{- if .Values.redis.sentinel.anonymous }}
            - --sentinel-anonymous=true
            {{- end }}
            {{- if .Values.redis.sentinel.listZones }}
            - --sentinel-list-zones=true
            {{- end }}
            {{- end }}
            {{- if (.Values.redis.cluster).enabled }}
            - "--resp-cluster-addr={{ $any }}:7379"
            {{- end }}
            {{- if .Values.replaceLost }}
            - --replace-lost
            {{- end }}
            {{- if $hasTls }}
            - --tls-ca=/etc/flaredb/secrets/ca.crt
            {{- end }}
            {{- if $issuesCertificate }}
            - --tls-cert=/etc/flaredb/certificate/store-auto.crt
            - --tls-key=/etc/flaredb/certificate/store-auto.key
            {{- else if $hasTls }}
            - --tls-cert=/etc/flaredb/secrets/tls.crt
            - --tls-key=/etc/flaredb/secrets/tls.key
            {{- end }}
            {{- if include "flaredb.tokenSecret" . }}
            - --root-token-file=/etc/flaredb/secrets/root.token
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: POD_ZONE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['{{ .Values.zone.podLabel }}']"}
            - name: ZONES
              valueFrom:
                configMapKeyRef: {name: {{ $name }}, key: zones}
            - name: DATA_DIR
              value: /var/lib/flaredb/store
            - name: REPLICAS
              valueFrom:
                configMapKeyRef: {name: {{ $name }}, key: replicas}
            - name: TARGET_REPLICAS
              valueFrom:
                configMapKeyRef: {name: {{ $name }}-target, key: replicas, optional: true}
            - name: FLAREDB_CONFIG
              value: /etc/flaredb/config/flaredb.toml
            {{- /* Not the flag, which would stop the store of an older image.tag. */}}
            {{- if .Values.insecure }}
            - name: FLAREDB_AUTH__INSECURE
              value: "true"
            {{- end }}
            # `kubectl exec POD -- flaredb` uses these too.
            - name: FLAREDB_ENDPOINTS
              valueFrom:
                configMapKeyRef: {name: {{ $name }}, key: addresses}
            {{- include "flaredb.credentialsEnv" . | trim | nindent 12 }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: grpc, containerPort: 50051}
            - {name: http, containerPort: 50061}
            {{- if .Values.redis.enabled }}
            - {name: redis, containerPort: 6379}
            {{- end }}
            {{- if (.Values.redis.sentinel).enabled }}
            - {name: sentinel, containerPort: 26379}
            {{- end }}
            {{- if (.Values.redis.cluster).enabled }}
            - {name: redis-cluster, containerPort: 7379}
            {{- end }}
          # Opening a large database can take minutes.
          startupProbe:
            httpGet: {path: /livez, port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 900
          # /livez does not depend on the quorum, which a restart would not bring back.
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/flaredb}
            - {name: tmp, mountPath: /tmp}
            - {name: config, mountPath: /etc/flaredb/config, readOnly: true}
            {{- if $hasTls }}
            - {name: secrets, mountPath: /etc/flaredb/secrets, readOnly: true}
            {{- end }}
            {{- if $issuesCertificate }}
            - {name: certificate, mountPath: /etc/flaredb/certificate, readOnly: true}
            {{- end }}
      volumes:
        # `flaredb backup restore` and `flaredb import` copy their input here.
        - name: tmp
          emptyDir: {}
        - name: config
          configMap:
            name: {{ $name }}
            items:
              - {key: flaredb.toml, path: flaredb.toml}
        {{- if $hasTls }}
        {{- include "flaredb.secretsVolume" (list . "store") | nindent 8 }}
        {{- end }}
        {{- if $issuesCertificate }}
        - name: authority
          projected:
            sources:
              - secret:
                  name: {{ include "flaredb.tlsSecret" . }}
                  items:
                    - {key: ca.crt, path: ca.crt}
                    - {key: ca.key, path: ca.key}
        - name: certificate
          emptyDir: {medium: Memory}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size | quote }}
