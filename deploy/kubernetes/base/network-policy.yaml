# Defense in depth, in addition to TLS and authentication. Only Holdfast pods can reach the internal
# ports, and only this namespace the admin API. The client port is open to every namespace.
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
        - { port: 7420 }
        - { port: 7450 }
        - { port: 7451 }
    - from:
        - podSelector: {}
      ports:
        - { port: 7410 }
    - ports:
        - { port: 7400 }
