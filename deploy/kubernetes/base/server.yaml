# The endpoint for clients, the admin API and the console, inside the Kubernetes cluster.
apiVersion: v1
kind: Service
metadata:
  name: holdfast
  labels: &labels
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/component: server
spec:
  selector: *labels
  ports:
    - { name: client, port: 7400 }
    - { name: admin, port: 7410 }
---
# Gives each pod a DNS name. Servers must reach each other before they can become ready.
apiVersion: v1
kind: Service
metadata:
  name: holdfast-peers
  labels: &labels
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/component: server
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - { name: client, port: 7400 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: holdfast
spec:
  # With three replicas per range, a second unavailable server could cost some ranges their quorum.
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/component: server
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: holdfast
  labels: &labels
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/component: server
spec:
  serviceName: holdfast-peers
  replicas: 3
  # A server cannot become ready without a quorum, so the pods must start together.
  podManagementPolicy: Parallel
  # A server is ready once its replicas have caught up, so the next one can then stop.
  # update-policy.yaml also makes an update wait for the pods that it has not replaced yet.
  updateStrategy:
    type: RollingUpdate
    # With an explicit partition, any pod that you delete returns with the new template.
    rollingUpdate: { partition: 0 }
  # Makes the controller retry an update after the disruption budget has counted a ready pod.
  minReadySeconds: 5
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/scheme: https
        prometheus.io/port: "7400"
    spec:
      # Otherwise a Service named holdfast-server would add variables that are read as settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # Covers the preStop hook and a graceful shutdown, which takes at most 30 seconds.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: *labels }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: *labels }
      containers:
        - name: server
          image: holdfast
          args:
            - server
            - --name=$(POD)
            - --data-dir=/var/lib/holdfast
            - --listen=0.0.0.0
            - --advertise=$(POD).$(PEERS)
            # Keep this list when you add servers.
            - --initial-cluster=holdfast-0.$(PEERS),holdfast-1.$(PEERS),holdfast-2.$(PEERS)
            - --tls-ca=/etc/holdfast/tls/ca.pem
            - --tls-cert=/etc/holdfast-identity/cert.pem
            - --tls-key=/etc/holdfast-identity/key.pem
            - --auth
            - --log-format=json
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - name: NODE
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - name: PEERS
              value: holdfast-peers.$(NAMESPACE).svc
            - name: HOLDFAST_SERVER_LABELS
              value: node=$(NODE)
          ports:
            - { name: client, containerPort: 7400 }
            - { name: admin, containerPort: 7410 }
          # Shows in `kubectl describe pod` why a server exited, such as an unsupported version.
          terminationMessagePolicy: FallbackToLogsOnError
          lifecycle:
            # A server stops listening on SIGTERM, so first give every node time to remove it from
            # the Service's endpoints.
            preStop: { exec: { command: [sleep, "5"] } }
          # The client port is closed until the server has joined, and rejects probes at its
          # connection limit. Neither is a reason for a restart.
          startupProbe:
            httpGet: { path: /livez, port: admin, scheme: HTTPS }
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: { path: /livez, port: admin, scheme: HTTPS }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /ready, port: client, scheme: HTTPS }
            periodSeconds: 2
            timeoutSeconds: 5
          # See docs/operations/sizing.md.
          resources:
            requests: { cpu: "1", memory: 2Gi }
            limits: { memory: 4Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/holdfast }
            - { name: ca, mountPath: /etc/holdfast/tls, readOnly: true }
            # A StatefulSet cannot name a different secret for each pod, so mount only this pod's
            # files. Kubernetes does not update such mounts until the pod restarts.
            - name: tls
              mountPath: /etc/holdfast-identity/cert.pem
              subPathExpr: $(POD).pem
              readOnly: true
            - name: tls
              mountPath: /etc/holdfast-identity/key.pem
              subPathExpr: $(POD)-key.pem
              readOnly: true
      volumes:
        - name: ca
          secret:
            secretName: holdfast-tls
            items: [{ key: ca.pem, path: ca.pem }, { key: crl.pem, path: crl.pem }]
            # crl.pem exists only once a certificate has been revoked.
            optional: true
        - name: tls
          secret: { secretName: holdfast-tls, defaultMode: 0440 }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 100Gi } }
