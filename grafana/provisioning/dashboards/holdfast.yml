# Loads every dashboard from the directory where grafana/dashboards is mounted.
apiVersion: 1
providers:
  - name: holdfast
    folder: Holdfast
    type: file
    disableDeletion: true
    allowUiUpdates: false
    options:
      path: /var/lib/grafana/dashboards/holdfast
