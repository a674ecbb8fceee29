# Applied separately, so that `kubectl delete -k` deletes neither the data nor the backups.
apiVersion: v1
kind: Namespace
metadata:
  name: holdfast
  labels:
    pod-security.kubernetes.io/enforce: restricted
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: holdfast-backup
  namespace: holdfast
spec:
  accessModes: [ReadWriteOnce]
  resources: { requests: { storage: 200Gi } }
