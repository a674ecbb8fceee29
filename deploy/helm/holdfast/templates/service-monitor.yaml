{{- $monitor := .Values.metrics.serviceMonitor }}
{{- if $monitor.enabled }}
{{- $name := include "holdfast.fullname" . }}
{{- $job := default (printf "holdfast/%s/%s" .Release.Namespace .Release.Name) $monitor.jobName -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "holdfast.labels" (list . "metrics" $monitor.labels) | nindent 4 }}
spec:
  # One Service and one port. A server has the same metrics on each port, so a second target would
  # double every rate.
  selector:
    matchLabels: {{- include "holdfast.selectorLabels" (list . "peers") | nindent 6 }}
  endpoints:
    - port: client
      scheme: https
      interval: {{ $monitor.interval }}
      scrapeTimeout: {{ $monitor.scrapeTimeout }}
      tlsConfig:
        # Pods are scraped by IP address, which their certificates do not have.
        serverName: localhost
        ca:
          secret: { name: {{ $name }}-metrics-tls, key: ca.crt }
        # Without this certificate, the metrics name no users or placement rules.
        cert:
          secret: { name: {{ $name }}-metrics-tls, key: tls.crt }
        keySecret: { name: {{ $name }}-metrics-tls, key: tls.key }
      relabelings:
        # The rules need one job per cluster, with a name that starts with "holdfast".
        - { action: replace, targetLabel: job, replacement: {{ quote $job }} }
        # A pod keeps its name when it restarts, but not its address.
        - { action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
        {{- with $monitor.relabelings }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with $monitor.metricRelabelings }}
      metricRelabelings: {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
