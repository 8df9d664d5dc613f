# The API, at any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: collect-node
spec:
  selector: { app: collect-node }
  ports:
    - { name: http, port: 8700, targetPort: http, appProtocol: http }
---
# The addresses of all nodes, so that they find each other.
apiVersion: v1
kind: Service
metadata:
  name: collect-mesh
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: collect-node }
  ports:
    - { name: gossip, port: 8701, targetPort: gossip, appProtocol: tcp }
    - { name: bulk, port: 8702, targetPort: bulk, appProtocol: tcp }
    - { name: join, port: 8703, targetPort: join, appProtocol: tcp }
---
# The mesh is open to its nodes, the API to this namespace.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: collect-node
spec:
  podSelector:
    matchLabels: { app: collect-node }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: { app: collect-node }
    - from:
        - podSelector: {}
      ports:
        - { port: http }
