{{- $name := include "holdfast.fullname" . }}
{{- $selector := include "holdfast.selectorLabels" (list . "server") }}
{{- $labelSelector := dict "matchLabels" (fromYaml $selector) }}
{{- $annotations := deepCopy .Values.podAnnotations }}
{{- /* With both these annotations and a ServiceMonitor, a server could be scraped twice. */}}
{{- if not .Values.metrics.serviceMonitor.enabled }}
  {{- range $key, $value := dict "scrape" "true" "scheme" "https" "port" "7400" }}
    {{- $annotations = merge $annotations (dict (print "prometheus.io/" $key) $value) }}
  {{- end }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "holdfast.labels" (list . "server") | nindent 4 }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.replicaCount }}
  # A server cannot become ready without a quorum, so the pods must start together.
  podManagementPolicy: Parallel
  # A server is ready once its replicas have caught up, so the next one can then stop.
  # disruption-budget.yaml also makes an update wait for the pods that it has not replaced yet.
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
    matchLabels: {{- $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- include "holdfast.podLabels" (list . "server" .Values.podLabels) | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: server
        {{- with $annotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "holdfast.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      # Covers the preStop hook and a graceful shutdown, which takes at most 30 seconds.
      terminationGracePeriodSeconds: 60
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      affinity:
        {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $labelSelector }}
        {{- if .Values.affinity }}
        {{- toYaml .Values.affinity | nindent 8 }}
        {{- else if eq .Values.podAntiAffinityPreset "hard" }}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution: {{- list $term | toYaml | nindent 12 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{- toYaml $term | nindent 16 }}
        {{- end }}
      topologySpreadConstraints:
        {{- with .Values.topologySpreadConstraints }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" .Values.zones.enabled }}
          labelSelector: {{- toYaml $labelSelector | nindent 12 }}
        {{- end }}
      initContainers:
        - name: identity
          {{- include "holdfast.container" . | nindent 10 }}
          restartPolicy: Always
          command: [sh, -c]
          args:
            - |
              {{- include "holdfast.script" (.Files.Get "files/copy-identity.sh") | nindent 14 }}
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
          # The server starts only after this succeeds.
          startupProbe:
            exec: { command: [test, -e, /identity/cert.pem, -a, -e, /identity/key.pem] }
            periodSeconds: 1
            failureThreshold: 600
          resources: {{- toYaml .Values.tls.resources | nindent 12 }}
          volumeMounts:
            - { name: keys, mountPath: /keys, readOnly: true }
            - { name: identity, mountPath: /identity }
      containers:
        - name: server
          {{- include "holdfast.container" . | nindent 10 }}
          args:
            - server
            - --name=$(POD)
            - --data-dir=/var/lib/holdfast
            - --listen=0.0.0.0
            - --advertise=$(POD).$(PEERS)
            # The first server founds the cluster only if the other two confirm that they have none.
            # The list does not depend on the number of servers.
            - --initial-cluster={{ $name }}-0.$(PEERS),{{ $name }}-1.$(PEERS),{{ $name }}-2.$(PEERS)
            - --tls-ca=/etc/holdfast/tls/ca.pem
            - --tls-cert=/etc/holdfast-identity/cert.pem
            - --tls-key=/etc/holdfast-identity/key.pem
            - --auth
            - --log-format={{ .Values.logFormat }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: NODE
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - name: PEERS
              value: {{ $name }}-peers.{{ .Release.Namespace }}.svc
            {{- if .Values.zones.enabled }}
            # Kubernetes 1.35 and later copy a node's zone to the labels of its pods.
            - name: ZONE
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
            {{- end }}
            - name: HOLDFAST_SERVER_LABELS
              value: {{ if .Values.zones.enabled }}zone=$(ZONE),{{ end }}node=$(NODE)
            {{- with .Values.extraEnvVars }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - { name: client, containerPort: 7400 }
            - { name: admin, containerPort: 7410 }
          lifecycle:
            # A server stops listening on SIGTERM, so first give every node time to remove it from
            # the Service's endpoints.
            preStop: { exec: { command: [sleep, "5"] } }
          # The client port is closed until the server has joined, and rejects probes at its
          # connection limit. Neither is a reason for a restart.
          startupProbe:
            httpGet: { path: /livez, port: admin, scheme: HTTPS }
            {{- toYaml .Values.startupProbe | nindent 12 }}
          livenessProbe:
            httpGet: { path: /livez, port: admin, scheme: HTTPS }
            {{- toYaml .Values.livenessProbe | nindent 12 }}
          readinessProbe:
            httpGet: { path: /ready, port: client, scheme: HTTPS }
            {{- toYaml .Values.readinessProbe | nindent 12 }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/holdfast }
            - { name: ca, mountPath: /etc/holdfast/tls, readOnly: true }
            - { name: identity, mountPath: /etc/holdfast-identity, readOnly: true }
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: identity
          emptyDir: { medium: Memory }
        {{- if eq .Values.tls.mode "certManager" }}
        - name: ca
          secret:
            secretName: {{ $name }}-0-tls
            items: [{ key: ca.crt, path: ca.pem }]
        - name: keys
          projected:
            defaultMode: 288 # 0440
            sources:
              {{- range until (int .Values.replicaCount) }}
              - secret:
                  name: {{ $name }}-{{ . }}-tls
                  items:
                    - { key: tls.crt, path: {{ $name }}-{{ . }}.pem }
                    - { key: tls.key, path: {{ $name }}-{{ . }}-key.pem }
                  # A pod needs only its own certificate.
                  optional: true
              {{- end }}
        {{- else }}
        - name: ca
          secret:
            secretName: {{ $name }}-tls
            items: [{ key: ca.pem, path: ca.pem }, { key: crl.pem, path: crl.pem }]
            # crl.pem exists only once a certificate has been revoked.
            optional: true
        - name: keys
          secret:
            secretName: {{ $name }}-tls
            defaultMode: 288 # 0440
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec: {{- include "holdfast.claim" .Values.persistence | nindent 8 }}
