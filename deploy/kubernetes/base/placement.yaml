# Members must resolve each other's names before they are ready, because bootstrap needs a response
# from all of them.
apiVersion: v1
kind: Service
metadata:
  name: holdfast-placement
  labels: &labels
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/component: placement
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - { name: http, port: 7410 }
    - { name: rpc, port: 7450 }
---
# The admin API and console, served by any member that knows the leader.
apiVersion: v1
kind: Service
metadata:
  name: holdfast-admin
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/component: placement
spec:
  selector:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/component: placement
  ports:
    - { name: http, port: 7410, targetPort: http }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: holdfast-placement
spec:
  # Keeps a quorum of two out of three.
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/component: placement
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: holdfast-placement
  labels: &labels
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/component: placement
spec:
  serviceName: holdfast-placement
  replicas: 3
  # No member becomes ready until all are running.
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
        prometheus.io/port: "7410"
    spec:
      # Otherwise Kubernetes injects variables such as HOLDFAST_STORE_PORT and
      # HOLDFAST_ROUTER_SERVICE_HOST, which Holdfast would parse as settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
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
        - name: placement
          image: holdfast
          command: [bootstrap-or-join, placement]
          args: [--config, /etc/holdfast/placement.toml, --log-format, json]
          env:
            - name: HOLDFAST_PLACEMENT_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: HOLDFAST_PLACEMENT_ADVERTISE
              value: $(HOLDFAST_PLACEMENT_NAME).holdfast-placement:7450
            - name: HOLDFAST_PLACEMENT_TLS_CERT
              value: /etc/holdfast-identity/cert.pem
            - name: HOLDFAST_PLACEMENT_TLS_KEY
              value: /etc/holdfast-identity/key.pem
            - name: HOLDFAST_CA
              value: /etc/holdfast/tls/ca.pem
            - name: HOLDFAST_PLACEMENT_DATA_DIR
              value: /var/lib/holdfast/data
            - name: BOOTSTRAP_MEMBER
              value: holdfast-placement-0
            - name: CLUSTER
              value: https://holdfast-admin:7410
          ports:
            - { name: http, containerPort: 7410 }
            - { name: rpc, containerPort: 7450 }
          startupProbe:
            httpGet: { path: /livez, port: http, scheme: HTTPS }
            periodSeconds: 2
            failureThreshold: 30
          livenessProbe:
            httpGet: { path: /livez, port: http, scheme: HTTPS }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /ready, port: http, scheme: HTTPS }
            periodSeconds: 2
          resources:
            requests: { cpu: 250m, memory: 256Mi }
            limits: { memory: 1Gi }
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
              subPathExpr: $(HOLDFAST_PLACEMENT_NAME).pem
              readOnly: true
            - name: tls
              mountPath: /etc/holdfast-identity/key.pem
              subPathExpr: $(HOLDFAST_PLACEMENT_NAME)-key.pem
              readOnly: true
      volumes:
        - name: config
          configMap: { name: holdfast }
        - name: ca
          secret:
            secretName: holdfast-placement-tls
            items: [{ key: ca.pem, path: ca.pem }, { key: crl.pem, path: crl.pem }]
            # crl.pem exists only once a certificate has been revoked.
            optional: true
        - name: tls
          secret: { secretName: holdfast-placement-tls, defaultMode: 0440 }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 10Gi } }
