# Values for a service's chart that has Tollgate as a dependency. Pass this file with -f, or copy it into values.yaml.
# docs/guide/kubernetes.md says how many keys they hold.
tollgate:
  maxMemoryMb: 32
  resources:
    requests:
      cpu: 50m
      memory: 128Mi
    # The scheduler reserves only the request. The rest is for a flood of large requests.
    limits:
      memory: 160Mi
      # For a namespace that demands CPU limits:
      # cpu: 250m
