# Scrapes a cluster on this machine that has no TLS. With TLS, start from deploy/prometheus.yml,
# which has the certificates.
global:
  scrape_interval: 5s
  evaluation_interval: 15s
rule_files: [rules.yml, alerts.yml]
scrape_configs:
  # One job per cluster, with a name that starts with "holdfast".
  - job_name: holdfast
    # If the cluster has users, Prometheus needs a token that may read all keys. Add this line here
    # and to the entry below:
    # authorization: {credentials_file: holdfast-token}
    http_sd_configs:
      - url: http://127.0.0.1:7410/v1/targets
        refresh_interval: 15s
