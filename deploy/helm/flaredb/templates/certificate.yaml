{{- if .Values.tls.certManager.enabled -}}
{{- $name := include "flaredb.name" . -}}
{{- $values := .Values.tls.certManager -}}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  labels: {{- include "flaredb.labels" . | nindent 4 }}
spec:
  secretName: {{ include "flaredb.tlsSecret" . }}
  issuerRef: {{- $values.issuerRef | default (dict "name" (printf "%s-ca" $name) "kind" "Issuer") | toYaml | nindent 4 }}
  duration: {{ quote $values.duration }}
  subject:
    organizations: [FlareDB]
  uris:
    - flaredb://store/auto
  dnsNames:
    {{- include "flaredb.dnsNames" . | nindent 4 }}
    {{- range $values.dnsNames }}
    - {{ quote . }}
    {{- end }}
  {{- with $values.ipAddresses }}
  ipAddresses: {{- toYaml . | nindent 4 }}
  {{- end }}
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
{{- if not $values.issuerRef }}
---
# Whoever can get a certificate from the stores' CA can act as a store, so each release has its own.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-ca
  labels: {{- include "flaredb.labels" . | nindent 4 }}
spec:
  ca:
    secretName: {{ $name }}-ca
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-ca
  labels: {{- include "flaredb.labels" . | nindent 4 }}
spec:
  secretName: {{ $name }}-ca
  issuerRef: {name: {{ $name }}-self-signed, kind: Issuer}
  isCA: true
  commonName: {{ $name }} CA
  duration: 87600h
  # A renewal keeps the key, so that the stores' certificates stay valid.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  labels: {{- include "flaredb.labels" . | nindent 4 }}
spec:
  selfSigned: {}
{{- end }}
{{- end }}
