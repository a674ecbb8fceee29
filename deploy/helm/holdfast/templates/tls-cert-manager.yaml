{{- if eq .Values.tls.mode "certManager" }}
{{- $name := include "holdfast.fullname" . }}
{{- $labels := include "holdfast.labels" (list . "certificates") }}
{{- $settings := .Values.tls.certManager }}
{{- $derivedId := print .Release.Namespace "/" $name | adler32sum }}
{{- $cluster := int64 $settings.clusterId | default $derivedId }}

{{- if not $settings.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  namespace: {{ .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-ca
  namespace: {{ .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  secretName: {{ $name }}-ca
  issuerRef: { name: {{ $name }}-self-signed }
  isCA: true
  commonName: Holdfast cluster {{ $cluster }}
  duration: 87600h
  # With a new key, servers would reject each other until all of their certificates are renewed.
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Never }
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  ca: { secretName: {{ $name }}-ca }
{{- end }}

{{- /* The role and the name in each certificate, by the suffix of its object. */}}
{{- $identities := dict "operator" "admin/operator" }}
{{- if .Values.backup.enabled }}
  {{- $_ := set $identities "backup" "admin/backup" }}
{{- end }}
{{- $_ := set $identities "metrics" "client/holdfast-metrics" }}
{{- range until (int .Values.replicaCount) }}
  {{- $_ := set $identities (toString .) (printf "server/%s-%d" $name .) }}
{{- end }}

{{- range $suffix, $identity := $identities }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $suffix }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  secretName: {{ $name }}-{{ $suffix }}-tls
  issuerRef: {{- default (dict "name" $name) $settings.issuerRef | toYaml | nindent 4 }}
  commonName: {{ base $identity }}
  uris: ["holdfast://{{ $cluster }}/{{ $identity }}"]
  duration: {{ $settings.duration }}
  renewBefore: {{ $settings.renewBefore }}
  privateKey: { algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always }
  {{- if hasPrefix "server/" $identity }}
  {{- $names := list "localhost" (base $identity) }}
  {{- $addresses := list "127.0.0.1" "::1" }}
  {{- range include "holdfast.hosts" (list $ (base $identity)) | splitList "," }}
    {{- if regexMatch "^[0-9.]+$" . }}
      {{- $addresses = append $addresses . }}
    {{- else }}
      {{- $names = append $names . }}
    {{- end }}
  {{- end }}
  usages: [digital signature, server auth, client auth]
  dnsNames: {{- toYaml $names | nindent 4 }}
  ipAddresses: {{- toYaml $addresses | nindent 4 }}
  {{- else }}
  usages: [digital signature, client auth]
  {{- end }}
{{- end }}
{{- end }}
