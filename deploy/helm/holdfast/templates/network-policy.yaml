{{- if .Values.networkPolicy.enabled -}}
# Defense in depth, in addition to TLS and authentication. Only this release's pods can reach the
# internal ports, and only this namespace the admin API. The client port is open to every namespace.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "holdfast.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "holdfast.labels" (list . "server") | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "holdfast.releaseLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "holdfast.releaseLabels" . | nindent 14 }}
      ports:
        - { port: 7420 }
        - { port: 7450 }
        - { port: 7451 }
    - from:
        - podSelector: {}
      ports:
        - { port: 7410 }
    - ports:
        - { port: 7400 }
    {{- with .Values.networkPolicy.extraIngress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
