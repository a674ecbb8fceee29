# Example scrape configuration: one job per cluster and one target per process. The job name must
# start with "holdfast".
global:
  scrape_interval: 5s
  evaluation_interval: 15s
rule_files: [rules.yml, alerts.yml]
scrape_configs:
  - job_name: holdfast
    static_configs:
      - targets: ["127.0.0.1:7400"] # servers (only this port) and routers
      - targets: ["127.0.0.1:7410"] # placement members
      - targets: ["127.0.0.1:7420", "127.0.0.1:7421", "127.0.0.1:7422"] # stores
