# Loads every dashboard from DASHBOARDS_DIR, which comes from Grafana's environment.
apiVersion: 1
providers:
  - name: holdfast
    folder: Holdfast
    type: file
    disableDeletion: true
    allowUiUpdates: false
    options:
      path: ${DASHBOARDS_DIR}
