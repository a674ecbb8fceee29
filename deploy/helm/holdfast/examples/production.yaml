# Three zones, cert-manager, and monitoring with kube-prometheus-stack.
zones:
  enabled: true
tls:
  mode: certManager
metrics:
  serviceMonitor:
    enabled: true
    labels: { release: kube-prometheus-stack }
  prometheusRule:
    enabled: true
    labels: { release: kube-prometheus-stack }
  dashboards:
    enabled: true
