{{- if .Values.podDisruptionBudget.enabled }}
{{- $name := include "holdfast.fullname" . }}
{{- $labels := include "holdfast.labels" (list . "server") }}
{{- $selector := include "holdfast.selectorLabels" (list . "server") -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  # With three replicas per range, a second unavailable server could cost some ranges their quorum.
  maxUnavailable: 1
  selector:
    matchLabels: {{- $selector | nindent 6 }}
{{- if .Values.podDisruptionBudget.enforceOnUpdates }}
{{- $policy := printf "%s-updates.%s" $name .Release.Namespace }}
---
# Makes rolling updates respect the disruption budget. Without the feature gate
# MaxUnavailableStatefulSet, the StatefulSet controller deletes a pod even while one with a lower
# number is down. This policy rejects that request, and the controller retries it.
#
# The policy outlives the release, and allows everything without its budget. Once the last such
# policy is deleted, the API server stops watching budgets until it restarts, so the policy of a
# later release would not work (kubernetes/kubernetes#130887).
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $policy }}
  labels: {{- $labels | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  paramKind: { apiVersion: policy/v1, kind: PodDisruptionBudget }
  matchConstraints:
    resourceRules:
      - { apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [DELETE] }
    namespaceSelector:
      matchLabels:
        kubernetes.io/metadata.name: {{ .Release.Namespace | quote }}
    objectSelector:
      matchLabels: {{- $selector | nindent 8 }}
  matchConditions:
    - name: from-the-controller
      expression: >-
        request.userInfo.username == 'system:serviceaccount:kube-system:statefulset-controller'
    - name: pod-is-ready
      expression: >-
        oldObject.status.?conditions.orValue([]).exists(c, c.type == 'Ready' && c.status == 'True')
  validations:
    - expression: params.status.disruptionsAllowed > 0
      message: another server is down; the update continues once all pods are ready
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $policy }}
  labels: {{- $labels | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  policyName: {{ $policy }}
  validationActions: [Deny]
  # The budget in the pod's namespace.
  paramRef: { name: {{ $name }}, parameterNotFoundAction: Allow }
{{- end }}
{{- end }}
