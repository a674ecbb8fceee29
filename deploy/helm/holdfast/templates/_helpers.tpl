{{- define "holdfast.name" -}}
{{- default .Chart.Name .Values.nameOverride -}}
{{- end }}

{{/* The prefix of all names. A CronJob's name can have 52 characters, with its suffix. */}}
{{- define "holdfast.fullname" -}}
{{- $name := include "holdfast.name" . -}}
{{- $release := .Release.Name -}}
{{- $joined := ternary $release (print $release "-" $name) (contains $name $release) -}}
{{- default $joined .Values.fullnameOverride | trunc 45 | trimSuffix "-" -}}
{{- end }}

{{- define "holdfast.releaseLabels" -}}
app.kubernetes.io/name: {{ include "holdfast.name" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Takes a list of the context and the component. */}}
{{- define "holdfast.selectorLabels" -}}
{{ include "holdfast.releaseLabels" (first .) }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end }}

{{/*
Takes a list of the context, the component and optionally further labels. These labels have no
version, so that a new chart does not restart pods that are otherwise the same.
*/}}
{{- define "holdfast.podLabels" -}}
{{- $labels := include "holdfast.selectorLabels" . | fromYaml -}}
{{- range append (slice . 2) (first .).Values.commonLabels -}}
{{- $labels = merge $labels . -}}
{{- end -}}
{{- merge $labels (dict "app.kubernetes.io/part-of" "holdfast") | toYaml -}}
{{- end }}

{{/* Takes the same list as holdfast.podLabels. */}}
{{- define "holdfast.labels" -}}
{{- $ := first . -}}
{{ include "holdfast.podLabels" . }}
app.kubernetes.io/managed-by: {{ $.Release.Service }}
app.kubernetes.io/version: {{ $.Chart.AppVersion | quote }}
helm.sh/chart: {{ print $.Chart.Name "-" $.Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The fields that all pods share. */}}
{{- define "holdfast.pod" -}}
# Otherwise a Service named holdfast-server would add variables that are read as settings.
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with pick .Values "imagePullSecrets" "nodeSelector" "tolerations" }}
{{- range $field, $value := . }}
{{- if $value }}
{{ $field }}: {{- toYaml $value | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "holdfast.container" -}}
{{- $image := .Values.image -}}
{{- $missing := "image.repository is not set: build deploy/Dockerfile and push it to a registry" -}}
{{- $tag := print ":" (default .Chart.AppVersion $image.tag) -}}
{{- $suffix := ternary $tag (print "@" $image.digest) (empty $image.digest) -}}
image: {{ print (required $missing $image.repository) $suffix | quote }}
imagePullPolicy: {{ $image.pullPolicy }}
# Shows in `kubectl describe pod` why a container exited, such as an unsupported version.
terminationMessagePolicy: FallbackToLogsOnError
securityContext: {{- toYaml .Values.containerSecurityContext | nindent 2 }}
{{- end }}

{{/* The fields of a volume claim's spec. Takes a `persistence` value. */}}
{{- define "holdfast.claim" -}}
accessModes: [ReadWriteOnce]
resources: { requests: { storage: {{ .size | quote }} } }
{{- with .storageClass }}
storageClassName: {{ ternary "" . (eq . "-") | quote }}
{{- end }}
{{- end }}

{{/*
The hosts in a server's certificate, with commas: each form of the Service's name and of the pod's
name that the DNS search path resolves. Takes a list of the context and the pod's name.
*/}}
{{- define "holdfast.hosts" -}}
{{- $ := first . -}}
{{- $name := include "holdfast.fullname" $ -}}
{{- $hosts := list -}}
{{- range list $name (printf "%s.%s-peers" (last .) $name) -}}
{{- $host := print . "." $.Release.Namespace -}}
{{- $hosts = concat $hosts (list . $host (print $host ".svc")) -}}
{{- $hosts = append $hosts (print $host ".svc." $.Values.clusterDomain) -}}
{{- end -}}
{{- concat $hosts $.Values.tls.extraHosts | join "," -}}
{{- end }}

{{/* Escapes a script for a container's arguments, in which Kubernetes expands $(NAME) and $$. */}}
{{- define "holdfast.script" -}}
{{- . | replace "$" "$$" | trim -}}
{{- end }}
