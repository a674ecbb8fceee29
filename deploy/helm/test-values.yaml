# Sets the optional values that no example sets, so that check.sh renders them.
image:
  digest: sha256:0000000000000000000000000000000000000000000000000000000000000000
imagePullSecrets: [{ name: registry }]
fullnameOverride: kv
commonLabels: { team: storage }
replicaCount: 5
extraArgs: [--threads=4]
extraEnvVars: [{ name: HOLDFAST_LOG, value: warn }]
extraVolumes: [{ name: settings, configMap: { name: settings } }]
extraVolumeMounts: [{ name: settings, mountPath: /etc/settings }]
persistence: { storageClass: ssd }
podLabels: { team: storage }
podAnnotations: { note: text }
nodeSelector: { disk: ssd }
tolerations: [{ key: storage, operator: Exists }]
priorityClassName: high
affinity: { nodeAffinity: {} }
topologySpreadConstraints: [{ maxSkew: 1, topologyKey: rack, whenUnsatisfiable: DoNotSchedule }]
service:
  type: LoadBalancer
  annotations: { note: text }
podDisruptionBudget: { enforceOnUpdates: false }
networkPolicy:
  extraIngress: [{ ports: [{ port: 7410 }] }]
tls:
  mode: certManager
  extraHosts: [kv.example.com, 192.0.2.1]
  certManager:
    issuerRef: { name: company, kind: ClusterIssuer }
    clusterId: 4000000000
backup:
  url: s3://backups/kv
  existingSecret: kv-backup
  persistence: { enabled: false }
metrics:
  serviceMonitor:
    enabled: true
    jobName: holdfast-kv
    relabelings: [{ action: replace, targetLabel: team, replacement: storage }]
    metricRelabelings: [{ action: labeldrop, regex: team }]
  prometheusRule:
    enabled: true
    runbookUrl: https://docs.example.com/runbook
  dashboards:
    enabled: true
    namespace: monitoring
    annotations: { grafana_folder: Holdfast }
