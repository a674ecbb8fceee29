# Three placement members, three stores and two routers. Deploy with `kubectl apply -k
# deploy/kubernetes/base`; see docs/operations/deployment.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: holdfast
labels:
  - includeSelectors: false
    includeTemplates: true
    pairs:
      app.kubernetes.io/part-of: holdfast
resources:
  - namespace.yaml
  - placement.yaml
  - store.yaml
  - router.yaml
  - network-policy.yaml
configMapGenerator:
  # A configuration change renames the ConfigMap, which replaces the pods. Stores and placement
  # members use OnDelete, so they are replaced only by rolling-restart.sh.
  - name: holdfast
    files: [placement.toml, store.toml, router.toml]
images:
  - name: holdfast
    newName: registry.example.com/holdfast
    newTag: "0.1.0"
