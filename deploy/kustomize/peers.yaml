apiVersion: v1
kind: Service
metadata:
  name: tollgate
spec:
  clusterIP: None
  # Nodes must discover each other before they can become ready.
  publishNotReadyAddresses: true
  selector:
    tollgate/cluster: sidecars
  ports:
    - { name: quic, port: 7601, protocol: UDP }
