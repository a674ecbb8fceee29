{{- /*
Rejects changes that would stop the cluster or its backups. `lookup` finds nothing during
`helm template`, so the checks that use it apply only to an installation or an upgrade.
*/}}
{{- $name := include "holdfast.fullname" . }}
{{- $namespace := .Release.Namespace }}
{{- $replicas := int .Values.replicaCount }}

{{- with lookup "apps/v1" "StatefulSet" $namespace $name }}
  {{- if lt (add1 $replicas) (int .spec.replicas) }}
    {{- $condition := printf "replicaCount is %d, but %v servers run" $replicas .spec.replicas }}
    {{- fail (print $condition ": remove one server at a time") }}
  {{- end }}
{{- end }}

{{- $servers := lookup "v1" "Secret" $namespace (print $name "-tls") }}
{{- if and $servers (eq .Values.tls.mode "existing") }}
  {{- $backup := lookup "v1" "Secret" $namespace (print $name "-backup-tls") }}
  {{- $lastServer := dig "data" (printf "%s-%d.pem" $name (sub $replicas 1)) "" $servers }}
  {{- if not (and $lastServer (dig "data" "tls.crt" "" $backup)) }}
    {{- fail (printf "a certificate is missing: run `deploy/helm/make-secrets PKI %d`" $replicas) }}
  {{- end }}
{{- else if $servers }}
  {{- $ca := lookup "v1" "Secret" $namespace (print $name "-ca") }}
  {{- if not (and $ca (eq .Values.tls.mode "generated")) }}
    {{- $condition := printf "the certificates in the Secret %s-tls are from a CA that" $name }}
    {{- $remedy := ternary "generated" "existing" (not (empty $ca)) }}
    {{- fail (printf "%s this tls.mode does not have: set tls.mode=%s" $condition $remedy) }}
  {{- end }}
{{- else if eq .Values.tls.mode "generated" }}
  {{- if lookup "v1" "Secret" $namespace (print $name "-0-tls") }}
    {{- fail "cert-manager issued this cluster's certificates: set tls.mode=certManager" }}
  {{- end }}
{{- end }}

{{- with .Values.backup }}
  {{- if and .enabled (not .persistence.enabled) (not (hasPrefix "s3://" .url)) }}
    {{- fail "backups have no volume: set backup.url to s3://…, or enable backup.persistence" }}
  {{- end }}
{{- end }}
