# Prometheus configuration for compose.yaml. Other deployments use the same rules with different
# targets.
global:
  scrape_interval: 5s
  evaluation_interval: 15s

rule_files:
  - /etc/prometheus/holdfast/rules.yml
  - /etc/prometheus/holdfast/alerts.yml

scrape_configs:
  # One job per cluster, with a name that starts with "holdfast". Each process reports its role in
  # its metrics.
  - job_name: holdfast
    scheme: https
    tls_config:
      ca_file: /etc/prometheus/pki/ca.pem
    static_configs:
      - targets:
          - placement-1:7410
          - placement-2:7410
          - placement-3:7410
          - store-1:7420
          - store-2:7420
          - store-3:7420
          - router-1:7400
          - router-2:7400

  - job_name: prometheus
    static_configs:
      - targets: [localhost:9090]
