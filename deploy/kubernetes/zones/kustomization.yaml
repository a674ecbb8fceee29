# Overlay that labels each server with its zone, so that a range's replicas are placed in different
# zones where possible. Kubernetes 1.35 and later copy a node's zone to its pods' labels. If a pod
# has no zone label, its server logs a warning and starts without a zone.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../base]
patches:
  - target: { kind: StatefulSet, name: holdfast }
    patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata:
        name: holdfast
      spec:
        template:
          spec:
            containers:
              - name: server
                env:
                  - name: NODE
                    valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
                  - name: ZONE
                    valueFrom:
                      fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
                  - name: HOLDFAST_SERVER_LABELS
                    value: zone=$(ZONE),node=$(NODE)
  - target: { kind: StatefulSet, name: holdfast }
    patch: |
      - op: replace
        path: /spec/template/spec/topologySpreadConstraints/0/whenUnsatisfiable
        value: DoNotSchedule
