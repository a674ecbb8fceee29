# See docs/operations/helm.md for the tasks that use these values.

image:
  # Required. Build the image from deploy/Dockerfile, and push it to your registry.
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  # A digest such as sha256:…, which overrides the tag.
  digest: ""
  pullPolicy: IfNotPresent
# Secrets for a private registry, as in [{name: registry}].
imagePullSecrets: []

# Replaces the chart's name in labels and names. Cannot be changed after the installation.
nameOverride: ""
# Replaces the prefix of all names. Cannot be changed after the installation.
fullnameOverride: ""
# Labels for all objects.
commonLabels: {}
# The DNS domain of the Kubernetes cluster, for the names in the certificates.
clusterDomain: cluster.local

# The number of servers, at least three. Before you lower it by one, run `holdfast server remove`
# for the last pod.
replicaCount: 3
# `json` or `text`.
logFormat: json
# Further flags of `holdfast server`.
extraArgs: []
# Further variables of the server, as in [{name: HOLDFAST_SERVER_MEMORY_BYTES, value: 3GiB}].
extraEnvVars: []
# Further volumes of the server pods, and mounts of the server container.
extraVolumes: []
extraVolumeMounts: []

# The server's memory budget is half of its limit. See docs/operations/sizing.md.
resources:
  requests: { cpu: "1", memory: 2Gi }
  limits: { memory: 4Gi }

# The volume of each server. These values cannot be changed after the installation, and
# `helm uninstall` keeps the claims.
persistence:
  size: 100Gi
  # Empty selects the default class, and "-" selects none.
  storageClass: ""

# Metadata of the server pods.
podLabels: {}
podAnnotations: {}

# The security contexts of all pods and containers. They meet the `restricted` Pod Security
# Standard.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
containerSecurityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }

# Scheduling of all pods, including those of jobs.
nodeSelector: {}
tolerations: []
# The priority class of the server pods.
priorityClassName: ""
# `hard` requires a node for each server, and `soft` only prefers that.
podAntiAffinityPreset: hard
# Replaces the preset.
affinity: {}
# Replaces the constraint that spreads the servers over zones.
topologySpreadConstraints: []

zones:
  # Requires an even spread of the servers over zones, instead of preferring it, and labels each
  # server with its zone, so that a range's replicas are placed in different zones. The label needs
  # Kubernetes 1.35 or later. Without it, a server logs a warning and starts without a zone.
  enabled: false

# The timing of the probes. The first two request /livez, and the last /ready.
startupProbe:
  periodSeconds: 2
  failureThreshold: 300
livenessProbe:
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  periodSeconds: 2
  timeoutSeconds: 5

# The Service for clients (port 7400), and for the admin API and the console (port 7410).
service:
  # `NodePort` and `LoadBalancer` expose only the client port, through a second Service.
  type: ClusterIP
  # Annotations of the Service that has this type.
  annotations: {}

podDisruptionBudget:
  # Lets node drains stop only one server at a time.
  enabled: true
  # Also pauses a rolling update while another server is down. This creates a cluster-scoped
  # ValidatingAdmissionPolicy and its binding, which Helm never deletes.
  enforceOnUpdates: true

networkPolicy:
  # Admits only this release's pods to the internal ports, and only this namespace to port 7410.
  enabled: true
  # Further ingress rules, such as one that admits an ingress controller to port 7410.
  extraIngress: []

# TLS and authentication are always on.
tls:
  # The source of the certificates. Keep it for the life of the cluster.
  #   generated    a job creates a CA and certificates, and keeps them in Secrets
  #   certManager  cert-manager issues and renews them
  #   existing     you create the Secrets with deploy/helm/make-secrets, and keep the CA
  mode: generated
  # Further DNS names or IPv4 addresses of the servers, such as that of a load balancer. In the mode
  # `existing`, pass them to make-secrets instead.
  extraHosts: []
  certManager:
    # An issuer that signs only this cluster's certificates, and puts ca.crt in their Secrets, as in
    # {name: holdfast, kind: Issuer}. By default, the chart creates a CA and its issuer.
    issuerRef: {}
    # The cluster ID in the certificates, below 2^32. 0 derives it from the namespace and the name.
    # Cannot be changed after the installation.
    clusterId: 0
    # The lifetime of each certificate, and the time before its end at which it is renewed.
    duration: 2160h
    renewBefore: 720h
  # The resources of the container that copies a pod's certificate, and of the job that generates
  # certificates.
  resources:
    requests: { cpu: 10m, memory: 16Mi }
    limits: { memory: 128Mi }

backup:
  enabled: true
  schedule: "0 2 * * *"
  timeZone: Etc/UTC
  # A directory under /backups, or s3://BUCKET/PREFIX.
  url: /backups/holdfast
  # The time between full backups.
  fullEvery: 7d
  # The job prunes the backups that a restore to this period does not need.
  retention: 14d
  # A Secret with variables for the job: AWS_*, and BACKUP_URL, which overrides `url`. Defaults to
  # FULLNAME-backup, if that exists.
  existingSecret: ""
  resources:
    requests: { cpu: 100m, memory: 256Mi }
    limits: { memory: 1Gi }
  # The volume at /backups. `helm uninstall` keeps its claim. Turn it off if you back up to S3.
  persistence:
    enabled: true
    # A claim to use instead of a new one.
    existingClaim: ""
    size: 200Gi
    # Empty selects the default class, and "-" selects none.
    storageClass: ""

metrics:
  # Scrapes each server once, with a certificate, so that the metrics name users and rules. Needs
  # the Prometheus Operator.
  serviceMonitor:
    enabled: false
    # The labels that your Prometheus selects, as in {release: kube-prometheus-stack}.
    labels: {}
    interval: 15s
    scrapeTimeout: 10s
    # The label `job`, which must start with `holdfast` and differ between clusters. Defaults to
    # holdfast/NAMESPACE/RELEASE.
    jobName: ""
    # Further relabeling of the targets, and of the samples.
    relabelings: []
    metricRelabelings: []
  # The alerts, and the recording rules that they and the dashboards need. They cover all clusters
  # that a Prometheus scrapes, so enable them in only one release.
  prometheusRule:
    enabled: false
    # The labels that your Prometheus selects.
    labels: {}
    # The address at which you publish the runbook, for the links in the alerts.
    runbookUrl: ""
  # A ConfigMap for each Grafana dashboard. Enable them in only one release.
  dashboards:
    enabled: false
    # A namespace that Grafana's sidecar watches. Defaults to that of the release.
    namespace: ""
    # The labels that the sidecar selects.
    labels: { grafana_dashboard: "1" }
    # Annotations, such as the one that names the sidecar's folder.
    annotations: {}
