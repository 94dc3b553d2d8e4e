{{- /* Rejects values that contradict each other or the running release. Renders nothing. */ -}}
{{- $tls := include "flaredb.tls" . -}}
{{- $auth := include "flaredb.auth" . -}}

{{- if and .Values.tls.secretName .Values.tls.certManager.enabled -}}
{{- fail "set either tls.secretName or tls.certManager.enabled, not both" -}}
{{- end -}}

{{- if and .Values.auth.rootTokenSecret .Values.insecure -}}
{{- fail "set either auth.rootTokenSecret or insecure, not both" -}}
{{- end -}}

{{- if and .Values.tls.hosts (ne $tls "generated") -}}
{{- fail "tls.hosts applies only to the certificates of the generated CA" -}}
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

{{- if and .Values.metrics.rules.enabled (not .Values.metrics.serviceMonitor.enabled) -}}
{{- fail "the alert rules select the ServiceMonitor's job: set metrics.serviceMonitor.enabled" -}}
{{- end -}}

{{- $generated := list -}}
{{- if eq $tls "generated" }}{{ $generated = append $generated (include "flaredb.tlsSecret" .) }}{{ end -}}
{{- if eq $auth "generated" }}{{ $generated = append $generated (include "flaredb.tokenSecret" .) }}{{ end -}}

{{- with (lookup "v1" "ConfigMap" .Release.Namespace (include "flaredb.name" .)).data -}}
  {{- $reinstall := "run helm uninstall, which keeps the volumes, and install again under the same name" -}}
  {{- if and (eq (.tls | default "") "false") (ne $tls "false") -}}
    {{- fail (print "this release has neither TLS nor auth. To keep it open to anyone who can reach it, set insecure=true. A rolling upgrade cannot secure it, because stores with and without TLS cannot talk to each other: " $reinstall ", without insecure") -}}
  {{- else if ne (.tls | default $tls) $tls -}}
    {{- fail (print "these values turn TLS off or replace the CA, so restarted stores could not talk to the others: keep the release's values of tls and insecure, or " $reinstall) -}}
  {{- else if and (eq $auth "generated") (ne (.auth | default "") "generated") -}}
    {{- fail "this release has no generated root token, and a new one would lock out its clients. To keep it without a root token, set insecure=true. To secure it, or if it has one, set auth.rootTokenSecret" -}}
  {{- else if and (eq $auth "false") (ne (.auth | default "false") "false") -}}
    {{- fail "a root token has enabled auth, which cannot be undone: remove insecure, and keep the release's auth.rootTokenSecret" -}}
  {{- end -}}
  {{- range $generated -}}
    {{- if not (lookup "v1" "Secret" $.Release.Namespace .) -}}
      {{- fail (printf "the secret %s is missing, and the running stores would reject a new one: restore it, or %s" . $reinstall) -}}
    {{- end -}}
  {{- end -}}
{{- else -}}
  {{- /* With a cluster, even an empty list has fields. */ -}}
  {{- if and $generated (not (lookup "v1" "Secret" .Release.Namespace "")) -}}
    {{- fail "Helm has no access to the cluster (helm template, Argo CD), so each rendering would replace the generated secrets. Set auth.rootTokenSecret, and tls.secretName or tls.certManager.enabled. For a release without auth, set insecure=true. For a preview, pass --dry-run=server" -}}
  {{- end -}}
{{- end -}}

{{- with .Values.metrics.serviceMonitor -}}
{{- if and .enabled (ne $auth "false") (not .tokenSecret) -}}
{{- fail "with auth, Prometheus needs a token with the monitor grant: set metrics.serviceMonitor.tokenSecret" -}}
{{- end -}}
{{- if and .enabled .tokenSecret (eq $tls "false") -}}
{{- fail "metrics.serviceMonitor.tokenSecret needs TLS: set tls.secretName or tls.certManager.enabled" -}}
{{- end -}}
{{- end -}}
