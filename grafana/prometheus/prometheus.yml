# Example scrape configuration: one job per cluster and one target per process. The job name must
# start with "holdfast".
global:
  scrape_interval: 5s
  evaluation_interval: 15s
rule_files: [rules.yml, alerts.yml]
scrape_configs:
  - job_name: holdfast
    # With TLS. Without the certificate, the metrics name no users or placement rules.
    # scheme: https
    # tls_config:
    #   ca_file: pki/ca.pem
    #   cert_file: pki/holdfast-metrics.pem
    #   key_file: pki/holdfast-metrics-key.pem
    static_configs:
      - targets: ["127.0.0.1:7400"] # servers (only this port) and routers
      - targets: ["127.0.0.1:7410"] # placement members
      - targets: ["127.0.0.1:7420", "127.0.0.1:7421", "127.0.0.1:7422"] # stores
