# "daemonset" runs one node per host. "sidecar" runs one in each pod of a service.
mode: daemonset

# Prefix of all object names, and the name of the headless Service used for peer discovery.
name: tollgate

# The cluster name given to `tollgate certs init --cluster`. It is part of every certificate and cannot
# change while nodes are running.
cluster: prod

# Listen on [::] (IPv6 and IPv4) instead of 0.0.0.0. Required if the pods' primary address is IPv6.
ipv6: false

image:
  repository: tollgate
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

secrets:
  # Holds authority.pem, hash.key and token. Mounted by every node.
  cluster: tollgate-cluster
  # Holds authority.pem and authority.key. Anyone who can read it can issue node certificates.
  authority: tollgate-authority

certificates:
  # "authority": an init container issues the pod's certificate with the CA key.
  # "cert-manager": the cert-manager CSI driver issues it, and no pod sees the CA key.
  from: authority
  # Certificates from the init container are not renewed. Replace each pod within this period.
  validFor: 366d
  # cert-manager only. Its durations have no day unit; 8784h is 366 days.
  issuer:
    name: tollgate
    kind: Issuer
    duration: 8784h

# Contents of policies.toml. Nodes reload it without a restart.
policies: |
  [[limit]]
  name = "per-ip"
  key = ["ip"]
  limit = 100
  window = "1m"

# Memory for counters, in MiB. Must be below resources.limits.memory; leave at least 128 MiB of headroom.
maxMemoryMb: 256
# Extra top-level lines for node.toml, such as `check_deadline_ms = 30`.
settings: ""
# Extra seeds for a cluster that spans namespaces: "dns:tollgate.OTHER-NAMESPACE.svc:7601".
seeds: []
# Networks of proxies that call /v1/forward-auth from other pods, such as ["10.8.0.0/16"]. All requests through
# an unlisted proxy count as one client. Empty means loopback, which suits sidecars.
trustedProxies: []

# There is no CPU limit, because peers may declare a throttled node down.
resources:
  requests:
    cpu: 250m
    memory: 512Mi
  limits:
    memory: 512Mi

networkPolicy:
  enabled: true
  # NetworkPolicyPeers that may reach HTTP port 7600: callers and Prometheus. Kubelet probes are always allowed.
  httpFrom:
    - namespaceSelector: {}
      podSelector:
        matchLabels:
          tollgate/client: "true"
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: monitoring
  # Sidecar mode only. The policy isolates the whole pod, so choose how traffic reaches the service: list its
  # sources in serviceFrom, or set servicePorts to [] if another NetworkPolicy already allows them.
  servicePorts: [8080]
  # NetworkPolicyPeers that may reach servicePorts.
  serviceFrom: []
  # DaemonSet mode only. NetworkPolicyEgressRules in addition to peers and DNS, such as one for a trace collector.
  extraEgress: []

# Requires the Prometheus Operator CRDs.
podMonitor:
  enabled: false
  labels: {}

daemonset:
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""

sidecar:
  # Deploys an example service with the sidecar. Your own chart includes the templates in _node.tpl instead.
  example: false
  # Disable if the service has its own PodDisruptionBudget. A pod that matches two cannot be evicted.
  podDisruptionBudget: true
