# Three servers and a daily backup. See docs/operations/deployment.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: holdfast
labels:
  - includeSelectors: false
    includeTemplates: true
    pairs:
      app.kubernetes.io/part-of: holdfast
resources:
  - server.yaml
  - update-policy.yaml
  - backup.yaml
  - network-policy.yaml
images:
  - name: holdfast
    newName: registry.example.com/holdfast
    newTag: "0.4.0"
