# Prometheus configuration for compose.yaml. For another cluster with TLS, change the host names
# and the paths.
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
    tls_config: &tls
      ca_file: /etc/prometheus/pki/ca.pem
      # This certificate may list the targets, and see the names of users and placement rules.
      cert_file: /etc/prometheus/pki/holdfast-metrics.pem
      key_file: /etc/prometheus/pki/holdfast-metrics-key.pem
    # Any server lists all processes, and Prometheus scrapes each of them once.
    http_sd_configs:
      - {url: "https://server-1:7410/v1/targets", refresh_interval: 15s, tls_config: *tls}
      - {url: "https://server-2:7410/v1/targets", refresh_interval: 15s, tls_config: *tls}
      - {url: "https://server-3:7410/v1/targets", refresh_interval: 15s, tls_config: *tls}

  - job_name: prometheus
    static_configs:
      - targets: [localhost:9090]
