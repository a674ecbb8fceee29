# Defense in depth, in addition to TLS and authentication. RPC is allowed only between Holdfast
# pods, and placement and store HTTP only from this namespace. Routers are open to the whole
# Kubernetes cluster.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: holdfast
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: holdfast
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: holdfast
      ports:
        - { port: 7450 }
        - { port: 7460 }
    - from:
        - podSelector: {}
      ports:
        - { port: 7410 }
        - { port: 7420 }
    - ports:
        - { port: 7400 }
