{{- $name := include "holdfast.fullname" . }}
{{- $selector := include "holdfast.selectorLabels" (list . "server") }}
{{- $isExternal := ne .Values.service.type "ClusterIP" -}}
# The endpoint for clients, the admin API and the console, inside the Kubernetes cluster.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "holdfast.labels" (list . "server") | nindent 4 }}
  {{- if and .Values.service.annotations (not $isExternal) }}
  annotations: {{- toYaml .Values.service.annotations | nindent 4 }}
  {{- end }}
spec:
  selector: {{- $selector | nindent 4 }}
  ports:
    - { name: client, port: 7400 }
    - { name: admin, port: 7410 }
---
# Gives each pod a DNS name. Servers must reach each other before they can become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  namespace: {{ .Release.Namespace }}
  labels: {{- include "holdfast.labels" (list . "peers") | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- $selector | nindent 4 }}
  ports:
    - { name: client, port: 7400 }
{{- if $isExternal }}
---
# The endpoint for clients outside the Kubernetes cluster. It omits the admin port.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-external
  namespace: {{ .Release.Namespace }}
  labels: {{- include "holdfast.labels" (list . "server") | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- $selector | nindent 4 }}
  ports:
    - { name: client, port: 7400 }
{{- end }}
