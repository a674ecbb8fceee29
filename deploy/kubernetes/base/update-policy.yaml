# Makes rolling updates respect the disruption budget. Without the feature gate
# MaxUnavailableStatefulSet, the StatefulSet controller deletes a pod even while one with a lower
# number is down. This policy rejects that request, and the controller retries it.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: holdfast-updates
spec:
  paramKind: { apiVersion: policy/v1, kind: PodDisruptionBudget }
  matchConstraints:
    resourceRules:
      - { apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [DELETE] }
    objectSelector:
      matchLabels:
        app.kubernetes.io/name: holdfast
        app.kubernetes.io/component: server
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
  name: holdfast-updates
spec:
  policyName: holdfast-updates
  validationActions: [Deny]
  # The budget in the pod's namespace.
  paramRef: { name: holdfast, parameterNotFoundAction: Allow }
