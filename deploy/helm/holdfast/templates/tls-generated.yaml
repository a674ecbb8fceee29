{{- /*
Helm's own functions cannot put an identity (a URI) in a certificate, so a job runs `holdfast cert`.
Its Secrets are not part of the release. They therefore survive an upgrade, a rollback and
`helm uninstall`, and the release history contains no keys.
*/}}
{{- define "holdfast.certificateJobMetadata" -}}
name: {{ include "holdfast.fullname" . }}-certificates
namespace: {{ .Release.Namespace }}
labels: {{- include "holdfast.labels" (list . "certificates") | nindent 2 }}
annotations:
  helm.sh/hook: pre-install,pre-upgrade,pre-rollback
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{- if eq .Values.tls.mode "generated" }}
{{- $name := include "holdfast.fullname" . }}
{{- $metadata := include "holdfast.certificateJobMetadata" . }}
{{- $labels := include "holdfast.podLabels" (list . "certificates") }}
{{- $secrets := list "ca" "tls" "operator-tls" "backup-tls" "metrics-tls" }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- $metadata | nindent 2 }}
    helm.sh/hook-weight: "-3"
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- $metadata | nindent 2 }}
    helm.sh/hook-weight: "-2"
rules:
  # Server-side apply names the object, so `create` can be restricted too.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create, patch]
    resourceNames:
      {{- range $secrets }}
      - {{ $name }}-{{ . }}
      {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- $metadata | nindent 2 }}
    helm.sh/hook-weight: "-1"
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-certificates }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}-certificates, namespace: {{ .Release.Namespace }} }
---
apiVersion: batch/v1
kind: Job
metadata: {{- $metadata | nindent 2 }}
spec:
  backoffLimit: 2
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      {{- include "holdfast.pod" . | nindent 6 }}
      restartPolicy: Never
      serviceAccountName: {{ $name }}-certificates
      containers:
        - name: certificates
          {{- include "holdfast.container" . | nindent 10 }}
          command: [bash, -c]
          args:
            - |
              {{- $script := .Files.Get "files/generate-certificates.sh" }}
              {{- include "holdfast.script" $script | nindent 14 }}
          env:
            - { name: NAME, value: {{ $name }} }
            - { name: NAMESPACE, value: {{ .Release.Namespace | quote }} }
            - { name: LABELS, value: {{ fromYaml $labels | toJson | quote }} }
            - name: SERVERS
              value: |-
                {{- range until (int .Values.replicaCount) }}
                {{- $pod := printf "%s-%d" $name . }}
                {{ $pod }} {{ include "holdfast.hosts" (list $ $pod) }}
                {{- end }}
          resources: {{- toYaml .Values.tls.resources | nindent 12 }}
          volumeMounts:
            - { name: tmp, mountPath: /tmp }
            {{- range $secrets }}
            - { name: {{ . }}, mountPath: /secrets/{{ . }}, readOnly: true }
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: { medium: Memory }
        {{- range $secrets }}
        - name: {{ . }}
          secret:
            secretName: {{ $name }}-{{ . }}
            defaultMode: 288 # 0440
            optional: true
        {{- end }}
{{- end }}
