# The variables of the service's container. Kustomize leaves this object out of its output.
apiVersion: v1
kind: ConfigMap
metadata:
  name: tollgate-environment
  annotations:
    config.kubernetes.io/local-config: "true"
url: http://127.0.0.1:7600
token:
  secretKeyRef: { name: tollgate-secret, key: service-token }
