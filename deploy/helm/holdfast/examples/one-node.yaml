# A trial on one small node.
podAntiAffinityPreset: soft
resources:
  requests: { cpu: 100m, memory: 256Mi }
  limits: { memory: 1Gi }
persistence:
  size: 2Gi
backup:
  persistence:
    size: 4Gi
