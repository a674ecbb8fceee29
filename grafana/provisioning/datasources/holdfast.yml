# The Prometheus data source. PROMETHEUS_URL comes from Grafana's environment.
apiVersion: 1
datasources:
  - name: Prometheus
    type: prometheus
    uid: prometheus
    access: proxy
    url: ${PROMETHEUS_URL}
    isDefault: true
    jsonData:
      # Must match the scrape interval, because Grafana derives `$__rate_interval` from it.
      timeInterval: 5s
