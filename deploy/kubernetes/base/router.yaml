# The client endpoint, reachable only inside the Kubernetes cluster. Add an Ingress or a load
# balancer for external access.
apiVersion: v1
kind: Service
metadata:
  name: holdfast-router
  labels: &labels
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/component: router
spec:
  selector: *labels
  ports:
    - { name: http, port: 7400, targetPort: http }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: holdfast-router
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/component: router
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: holdfast-router
  labels: &labels
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/component: router
spec:
  replicas: 2
  strategy:
    rollingUpdate: { maxUnavailable: 0, maxSurge: 1 }
  minReadySeconds: 5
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
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: *labels }
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: *labels }
      containers:
        - name: router
          image: holdfast
          args: [router, --config, /etc/holdfast/router.toml, --log-format, json]
          env:
            - name: HOLDFAST_ROUTER_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
          lifecycle:
            # A router stops listening on SIGTERM, so first give every node time to remove it from
            # the Service endpoints.
            preStop: { exec: { command: [sleep, "5"] } }
          ports:
            - { name: http, containerPort: 7400 }
          startupProbe:
            httpGet: { path: /livez, port: http, scheme: HTTPS }
            periodSeconds: 1
            failureThreshold: 30
          # Use TCP, not HTTP: a router at its connection limit rejects HTTP probes too, and killing
          # it would push all its clients onto the next router. It fails the readiness probe in the
          # meantime, so new clients go elsewhere.
          livenessProbe:
            tcpSocket: { port: http }
            periodSeconds: 30
            timeoutSeconds: 5
            failureThreshold: 3
          readinessProbe:
            httpGet: { path: /ready, port: http, scheme: HTTPS }
            periodSeconds: 2
          resources:
            requests: { cpu: 500m, memory: 256Mi }
            limits: { memory: 1Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/holdfast, readOnly: true }
            - { name: tls, mountPath: /etc/holdfast/tls, readOnly: true }
      volumes:
        - name: config
          configMap: { name: holdfast }
        - name: tls
          secret: { secretName: holdfast-router-tls, defaultMode: 0440 }
