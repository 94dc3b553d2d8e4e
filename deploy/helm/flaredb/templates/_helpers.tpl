{{/* The limit leaves space for "-backup", because the name of a CronJob has at most 52 characters. */}}
{{- define "flaredb.name" -}}
{{- $name := contains "flaredb" .Release.Name | ternary .Release.Name (printf "%s-flaredb" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | replace "." "-" | trunc 45 | trimAll "-" -}}
{{- end -}}

{{- define "flaredb.releaseLabels" -}}
app.kubernetes.io/name: flaredb
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* The component keeps the pods of jobs out of the services and the disruption budget. */}}
{{- define "flaredb.storeLabels" -}}
{{ include "flaredb.releaseLabels" . }}
app.kubernetes.io/component: store
{{- end -}}

{{- define "flaredb.labels" -}}
{{ include "flaredb.releaseLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end -}}

{{/* The host name of the client service. */}}
{{- define "flaredb.host" -}}
{{ include "flaredb.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* A store's host name is POD.DOMAIN. */}}
{{- define "flaredb.domain" -}}
{{ include "flaredb.name" . }}-stores.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* The gRPC addresses of all stores, separated by commas. */}}
{{- define "flaredb.addresses" -}}
{{- range $ordinal := until (int .Values.replicas) -}}
{{ if $ordinal }},{{ end }}{{ include "flaredb.name" $ }}-{{ $ordinal }}.{{ include "flaredb.domain" $ }}:50051
{{- end -}}
{{- end -}}

{{/* The host names in the stores' certificate, as a YAML list. localhost is for kubectl port-forward. */}}
{{- define "flaredb.dnsNames" -}}
{{- $name := include "flaredb.name" . -}}
- "*.{{ include "flaredb.domain" . }}"
- {{ include "flaredb.host" . }}
- {{ $name }}.{{ .Release.Namespace }}.svc
- {{ $name }}.{{ .Release.Namespace }}
- {{ quote $name }}
- localhost
{{- end -}}

{{/* Whether the stores use TLS: "false", "true" with the user's certificate, or "generated" with the chart's CA. */}}
{{- define "flaredb.tls" -}}
{{ if or .Values.tls.certManager.enabled .Values.tls.secretName }}true{{ else if .Values.insecure }}false{{ else }}generated{{ end }}
{{- end -}}

{{/* The same for the root token. */}}
{{- define "flaredb.auth" -}}
{{ if .Values.auth.rootTokenSecret }}true{{ else if .Values.insecure }}false{{ else }}generated{{ end }}
{{- end -}}

{{/* The name of the secret with the root token. Empty without one. */}}
{{- define "flaredb.tokenSecret" -}}
{{- if eq (include "flaredb.auth" .) "generated" -}}
{{ include "flaredb.name" . }}-generated-root
{{- else -}}
{{ .Values.auth.rootTokenSecret }}
{{- end -}}
{{- end -}}

{{/* The name of the secret with ca.crt, and with the stores' certificate or the generated CA's key. Empty without TLS. */}}
{{- define "flaredb.tlsSecret" -}}
{{- if .Values.tls.certManager.enabled -}}
{{ include "flaredb.name" . }}-tls
{{- else if eq (include "flaredb.tls" .) "generated" -}}
{{ include "flaredb.name" . }}-generated-ca
{{- else -}}
{{ .Values.tls.secretName }}
{{- end -}}
{{- end -}}

{{/* The alert rules and the dashboard expect one job per cluster, with a name that starts with flaredb. */}}
{{- define "flaredb.prometheusJob" -}}
flaredb/{{ .Release.Namespace }}/{{ include "flaredb.name" . }}
{{- end -}}

{{/* Changes whenever the stores must restart. */}}
{{- define "flaredb.podChecksum" -}}
{{ (include (print .Template.BasePath "/statefulset.yaml") . | fromYaml).spec.template | toJson | sha256sum }}
{{- end -}}

{{/* The fields that the pods of stores and jobs share. */}}
{{- define "flaredb.pod" -}}
automountServiceAccountToken: false
{{- /* A service named flaredb would set FLAREDB_* variables. */}}
enableServiceLinks: false
{{- $context := .Values.podSecurityContext }}
{{- if .Values.anyUser }}
{{- $context = omit ($context | default dict) "runAsUser" "runAsGroup" "fsGroup" }}
{{- end }}
securityContext: {{- toYaml $context | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* A container that runs files/NAME.sh. The argument is (list ROOT NAME). */}}
{{- define "flaredb.container" -}}
{{- $root := first . -}}
{{- $image := $root.Values.image -}}
image: {{ printf "%s:%s" $image.repository ($image.tag | default $root.Chart.AppVersion) | quote }}
imagePullPolicy: {{ $image.pullPolicy }}
securityContext: {{- toYaml $root.Values.securityContext | nindent 2 }}
terminationMessagePolicy: FallbackToLogsOnError
command:
  - /bin/sh
  - -c
  {{- /* The kubelet expands $(NAME), and turns $$ into $. */}}
  - |
    {{- $root.Files.Get (printf "files/%s.sh" (last .)) | replace "$" "$$" | trim | nindent 4 }}
  - {{ last . }}
{{- end -}}

{{/* The variables that give `flaredb` the credentials in /etc/flaredb/secrets. */}}
{{- define "flaredb.credentialsEnv" -}}
{{- if include "flaredb.tlsSecret" . }}
- name: FLAREDB_TLS_CA
  value: /etc/flaredb/secrets/ca.crt
{{- end }}
{{- if include "flaredb.tokenSecret" . }}
- name: FLAREDB_TOKEN_FILE
  value: /etc/flaredb/secrets/root.token
{{- end }}
{{- end -}}

{{/* The volume for /etc/flaredb/secrets. Only stores get the private key. The argument is (list ROOT COMPONENT). */}}
{{- define "flaredb.secretsVolume" -}}
{{- $root := first . -}}
{{- /* The hook runs before the release's resources exist, and so before cert-manager creates its secret. */ -}}
{{- $optional := eq (last .) "drain" -}}
- name: secrets
  projected:
    sources:
      - secret:
          name: {{ include "flaredb.tlsSecret" $root | quote }}
          optional: {{ $optional }}
          items:
            - {key: ca.crt, path: ca.crt}
            {{- if and (eq (last .) "store") (eq (include "flaredb.tls" $root) "true") }}
            - {key: tls.crt, path: tls.crt}
            - {key: tls.key, path: tls.key}
            {{- end }}
      {{- with include "flaredb.tokenSecret" $root }}
      - secret:
          name: {{ quote . }}
          items:
            - {key: token, path: root.token}
      {{- end }}
{{- end -}}

{{/* The pod template of the backup job and of the follower. The argument is (list ROOT COMPONENT VALUES VARIABLES). */}}
{{- define "flaredb.backupPod" -}}
{{- $component := index . 1 -}}
{{- $backup := index . 2 -}}
{{- $env := index . 3 -}}
{{- with first . -}}
{{- $hasTls := include "flaredb.tlsSecret" . -}}
metadata:
  labels:
    {{- include "flaredb.releaseLabels" . | nindent 4 }}
    app.kubernetes.io/component: {{ $component }}
spec:
  {{- include "flaredb.pod" . | nindent 2 }}
  restartPolicy: {{ eq $component "backup" | ternary "Never" "Always" }}
  {{- with $backup.serviceAccountName }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  containers:
    - name: {{ $component }}
      {{- include "flaredb.container" (list . $component) | nindent 6 }}
      {{- with $backup.envSecret }}
      envFrom:
        - secretRef: {name: {{ quote . }}}
      {{- end }}
      env:
        {{- range $name, $value := $env }}
        - name: {{ $name }}
          value: {{ $value | replace "$" "$$" | quote }}
        {{- end }}
        {{- with $backup.encryptTo }}
        - name: BACKUP_ENCRYPT_TO
          value: {{ join "," . | quote }}
        {{- end }}
        - name: FLAREDB_ENDPOINTS
          value: {{ include "flaredb.addresses" . }}
        {{- include "flaredb.credentialsEnv" . | trim | nindent 8 }}
        {{- with $backup.env }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      resources: {{- toYaml .Values.jobResources | nindent 8 }}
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
    {{- include "flaredb.secretsVolume" (list . $component) | nindent 4 }}
    {{- end }}
    - name: tmp
      emptyDir: {}
{{- end -}}
{{- end -}}
