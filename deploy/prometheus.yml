# Prometheus configuration for compose.yaml. Other deployments use the same rules with different
# targets.
global:
  scrape_interval: 5s
  evaluation_interval: 15s

rule_files:
  - /etc/prometheus/holdfast/rules.yml
  - /etc/prometheus/holdfast/alerts.yml

scrape_configs:
  # One job per cluster, with a name that starts with "holdfast".
  - job_name: holdfast
    scheme: https
    tls_config:
      ca_file: /etc/prometheus/pki/ca.pem
      # Without this certificate, the metrics name no users or placement rules.
      cert_file: /etc/prometheus/pki/holdfast-metrics.pem
      key_file: /etc/prometheus/pki/holdfast-metrics-key.pem
    static_configs:
      - targets: [server-1:7400, server-2:7400, server-3:7400]

  - job_name: prometheus
    static_configs:
      - targets: [localhost:9090]
