{{- /*
Generates the CA and the root token of a new release, unless an earlier one has left them. checks.yaml refuses to run without lookup.

They are hooks, and are rendered only while they are missing. So no upgrade, rollback or uninstall changes or deletes them.
*/ -}}
{{- $secrets := dict -}}

{{- $ca := include "flaredb.tlsSecret" . -}}
{{- if and (eq (include "flaredb.tls" .) "generated") (not (lookup "v1" "Secret" .Release.Namespace $ca)) -}}
{{- $key := genPrivateKey "ecdsa" -}}
{{- $certificate := (genCAWithKey (printf "%s CA" (include "flaredb.name" .)) 36500 $key).Cert -}}
{{- /* `flaredb cert` signs with a PKCS#8 key. For P-256, that is a constant header followed by Helm's SEC1 key. */ -}}
{{- $sec1 := regexReplaceAll `-----[A-Z ]+-----|\s` $key "" | b64dec -}}
{{- $pkcs8 := print (b64dec "MIGTAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBHk=") $sec1 | b64enc -}}
{{- $pem := regexFindAll ".{1,64}" $pkcs8 -1 | join "\n" | printf "-----BEGIN PRIVATE KEY-----\n%s\n-----END PRIVATE KEY-----\n" -}}
{{- $_ := set $secrets $ca (dict "ca.crt" $certificate "ca.key" $pem) -}}
{{- end -}}

{{- $token := include "flaredb.tokenSecret" . -}}
{{- if and (eq (include "flaredb.auth" .) "generated") (not (lookup "v1" "Secret" .Release.Namespace $token)) -}}
{{- $_ := set $secrets $token (dict "token" (randAlphaNum 43)) -}}
{{- end -}}

{{- range $name, $data := $secrets }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "flaredb.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
data:
  {{- range $key, $value := $data }}
  {{ $key }}: {{ b64enc $value }}
  {{- end }}
{{- end }}
