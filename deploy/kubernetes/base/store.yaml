apiVersion: v1
kind: Service
metadata:
  name: holdfast-store
  labels: &labels
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/component: store
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - { name: http, port: 7420 }
    - { name: rpc, port: 7460 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: holdfast-store
spec:
  # With three replicas per range, a second unavailable store could cost some ranges their quorum.
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/component: store
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: holdfast-store
  labels: &labels
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/component: store
spec:
  serviceName: holdfast-store
  replicas: 3
  podManagementPolicy: Parallel
  # deploy/rolling-restart.sh replaces pods, because readiness alone does not show that it is safe
  # to restart the next one.
  updateStrategy:
    type: OnDelete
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
        prometheus.io/port: "7420"
    spec:
      # Otherwise Kubernetes injects variables such as HOLDFAST_STORE_PORT and
      # HOLDFAST_ROUTER_SERVICE_HOST, which Holdfast would parse as settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # On SIGTERM, a store transfers its leaders and finishes its requests.
      terminationGracePeriodSeconds: 90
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
        - name: store
          image: holdfast
          args: [store, --config, /etc/holdfast/store.toml, --log-format, json]
          env:
            - name: HOLDFAST_STORE_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: HOLDFAST_STORE_TLS_CERT
              value: /etc/holdfast-identity/cert.pem
            - name: HOLDFAST_STORE_TLS_KEY
              value: /etc/holdfast-identity/key.pem
            - name: HOLDFAST_CA
              value: /etc/holdfast/tls/ca.pem
            - name: NODE
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            # Advertise DNS names, which stay the same when the pod is replaced.
            - name: HOLDFAST_STORE_ADVERTISE_HTTP
              value: $(HOLDFAST_STORE_NAME).holdfast-store:7420
            - name: HOLDFAST_STORE_ADVERTISE
              value: $(HOLDFAST_STORE_NAME).holdfast-store:7460
            - name: HOLDFAST_STORE_LABELS
              value: node=$(NODE)
          ports:
            - { name: http, containerPort: 7420 }
            - { name: rpc, containerPort: 7460 }
          startupProbe:
            httpGet: { path: /livez, port: http, scheme: HTTPS }
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: { path: /livez, port: http, scheme: HTTPS }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /ready, port: http, scheme: HTTPS }
            periodSeconds: 2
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
            - { name: config, mountPath: /etc/holdfast, readOnly: true }
            - { name: ca, mountPath: /etc/holdfast/tls, readOnly: true }
            # A StatefulSet cannot name a different secret for each pod, so mount only this pod's
            # files. Kubernetes does not update such mounts until the pod restarts.
            - name: tls
              mountPath: /etc/holdfast-identity/cert.pem
              subPathExpr: $(HOLDFAST_STORE_NAME).pem
              readOnly: true
            - name: tls
              mountPath: /etc/holdfast-identity/key.pem
              subPathExpr: $(HOLDFAST_STORE_NAME)-key.pem
              readOnly: true
      volumes:
        - name: config
          configMap: { name: holdfast }
        - name: ca
          secret:
            secretName: holdfast-store-tls
            items: [{ key: ca.pem, path: ca.pem }, { key: crl.pem, path: crl.pem }]
            # crl.pem exists only once a certificate has been revoked.
            optional: true
        - name: tls
          secret: { secretName: holdfast-store-tls, defaultMode: 0440 }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 100Gi } }
