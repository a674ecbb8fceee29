{{- $dashboards := .Values.metrics.dashboards }}
{{- if $dashboards.enabled }}
{{- /* files/dashboards is a link to grafana/dashboards. */}}
{{- $files := .Files.Glob "files/dashboards/*.json" }}
{{- if not $files }}
  {{- fail "files/dashboards is missing: copy the chart with `cp -rL`" }}
{{- end }}
{{- range $path, $_ := $files }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "holdfast.fullname" $ }}-dashboard-{{ base $path | trimSuffix ".json" }}
  namespace: {{ default $.Release.Namespace $dashboards.namespace }}
  labels: {{- include "holdfast.labels" (list $ "metrics" $dashboards.labels) | nindent 4 }}
  {{- with $dashboards.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
data:
  # The sidecar writes the files of all ConfigMaps to one directory.
  holdfast-{{ base $path }}: | {{- $.Files.Get $path | trim | nindent 4 }}
{{- end }}
{{- end }}
