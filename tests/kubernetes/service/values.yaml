replicas: 1
image: busybox:local
# Serves HTTP behind a Service, and checks each request.
serve: false
tollgate:
  mode: sidecar
  networkPolicy:
    servicePorts: []
  resources:
    # Lets 18 pods fit on a host with two CPUs and 4 GiB.
    requests:
      cpu: 30m
      memory: 128Mi
