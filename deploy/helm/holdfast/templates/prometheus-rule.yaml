{{- $rule := .Values.metrics.prometheusRule }}
{{- if $rule.enabled }}
{{- $runbook := "http://localhost:8400/operations/runbook.html" }}
{{- $groups := list }}
{{- /* files/prometheus is a link to grafana/prometheus. */}}
{{- range list "files/prometheus/rules.yml" "files/prometheus/alerts.yml" }}
  {{- $text := $.Files.Get . | required (print . " is missing: copy the chart with `cp -rL`") }}
  {{- $text = replace (print $runbook "#") (print (default $runbook $rule.runbookUrl) "#") $text }}
  {{- $groups = concat $groups (fromYaml $text).groups }}
{{- end -}}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "holdfast.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "holdfast.labels" (list . "metrics" $rule.labels) | nindent 4 }}
spec:
  groups: {{- toYaml $groups | nindent 4 }}
{{- end }}
