{{- /* Rejects values that contradict each other or the running release. Renders nothing. */ -}}
{{- $hasTls := ne (include "flaredb.tlsSecret" .) "" -}}

{{- if and .Values.tls.secretName .Values.tls.certManager.enabled -}}
{{- fail "set either tls.secretName or tls.certManager.enabled, not both" -}}
{{- end -}}

{{- if and .Values.auth.rootTokenSecret (not $hasTls) -}}
{{- fail "auth.rootTokenSecret needs TLS: set tls.secretName or tls.certManager.enabled" -}}
{{- end -}}

{{- if and (.Values.redis.sentinel).enabled (not .Values.redis.enabled) -}}
{{- fail "Sentinel announces the Redis port: set redis.enabled" -}}
{{- end -}}

{{- if and .Values.backup.enabled (eq (empty .Values.backup.s3) (empty .Values.backup.existingClaim)) -}}
{{- fail "a backup needs one destination: set either backup.s3 or backup.existingClaim" -}}
{{- end -}}

{{- if and (.Values.archive).enabled (eq (empty (.Values.archive).s3) (empty (.Values.archive).existingClaim)) -}}
{{- fail "an archive needs one destination: set either archive.s3 or archive.existingClaim" -}}
{{- end -}}

{{- with .Values.metrics.serviceMonitor -}}
{{- if and .enabled $.Values.auth.rootTokenSecret (not .tokenSecret) -}}
{{- fail "with auth, Prometheus needs a token with the monitor grant: set metrics.serviceMonitor.tokenSecret" -}}
{{- end -}}
{{- if and .enabled .tokenSecret (not $hasTls) -}}
{{- fail "metrics.serviceMonitor.tokenSecret needs TLS: set tls.secretName or tls.certManager.enabled" -}}
{{- end -}}
{{- end -}}

{{- if and .Values.metrics.rules.enabled (not .Values.metrics.serviceMonitor.enabled) -}}
{{- fail "the alert rules select the ServiceMonitor's job: set metrics.serviceMonitor.enabled" -}}
{{- end -}}

{{- with lookup "v1" "ConfigMap" .Release.Namespace (include "flaredb.name" .) -}}
{{- if and .data.tls (ne .data.tls (toString $hasTls)) -}}
{{- fail "stores with and without TLS cannot talk to each other, so a rolling upgrade cannot turn it on or off: run helm uninstall, which keeps the volumes, and install again under the same name" -}}
{{- end -}}
{{- end -}}
