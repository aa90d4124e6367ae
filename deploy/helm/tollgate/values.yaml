# "daemonset" runs one node per host. "sidecar" runs one in each pod of a service.
# "statefulset" runs a fixed number of nodes that save their counters on persistent volumes.
mode: daemonset

# Prefix of all object names, and the name of the headless Service used for peer discovery.
name: tollgate

# Labels the cluster's pods, and cannot change while they run. With an external CA, it must be the name given
# to `tollgate certs init --cluster`.
cluster: prod

# Makes `helm install` and `helm upgrade` fail, before they change anything, if a policy is invalid or a value would
# be ignored. An upgrade also fails if a node could not start. Hooks run `tollgate policies check` and
# `tollgate node --check` in Jobs, and Helm must be allowed to list the namespace's Services and pods.
# Without it, an ignored value only causes a warning.
preflight: true
# The resources of those Jobs. By default they have the node's limits, but request only 10m and 32Mi, to fit a full host.
preflightResources: {}

# Listen on [::] (IPv6 and IPv4) instead of 0.0.0.0. Required if the pods' primary address is IPv6.
ipv6: false

image:
  repository: tollgate
  # Defaults to the chart's appVersion.
  tag: ""
  # Pins the image, as in "sha256:...".
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Added to the pods that this chart creates.
podLabels: {}
# The same, and to a parent chart's pods, through `tollgate.podAnnotations`.
podAnnotations: {}
# Each replaces its default: that of the node's containers, and that of a DaemonSet's or StatefulSet's pods.
# Except on OpenShift, keep an fsGroup for a StatefulSet's volumes.
securityContext: {}
podSecurityContext: {}
# Leaves the user and group IDs to OpenShift, as its default constraint requires.
openshift: false

secrets:
  # The Secret with the keys `secret`, `token` and `service-token`. If empty, it is NAME-secret, and Helm fails
  # with the command that creates it until it exists. `helm template` cannot look for it, and needs this value.
  existing: ""
  # With an external CA: holds authority.pem, hash.key, token and service-token. Mounted by every node.
  cluster: tollgate-cluster
  # Holds authority.pem and authority.key. Anyone who can read it can issue node certificates. To rotate the CA,
  # put the trusted certificates in the Secret above, and the issuing one in this.
  authority: tollgate-authority

certificates:
  # "secret": nodes issue and renew their own certificates from a cluster secret.
  # "authority": an init container issues the pod's certificate with the CA key.
  # "cert-manager": the cert-manager CSI driver issues it, and no pod sees the CA key.
  # Empty means "secret", except that a release with an external CA keeps "authority".
  from: ""
  # Certificates from the init container are not renewed. Replace each pod within this period.
  validFor: 366d
  # cert-manager only. Anyone who can create pods in the namespace can request any node's certificate, unless an
  # approver policy prevents it. Such certificates are tested, but the driver is not. Create the Issuer from the CA:
  #   kubectl create secret tls tollgate-issuer --cert=authority/authority.pem --key=authority/authority.key
  #   {apiVersion: cert-manager.io/v1, kind: Issuer, metadata: {name: tollgate}, spec: {ca: {secretName: tollgate-issuer}}}
  # Its durations have no day unit; 8784h is 366 days.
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
# Existing ConfigMaps, each with the key policies.toml, that nodes read as one folder instead of `policies`.
# The ConfigMap `search` becomes search.toml. List NAME-policies to include `policies` too.
policyConfigMaps: []
# Existing ConfigMaps whose keys become files beside the policies, for `ip = { file = "KEY" }`.
# A ConfigMap holds 1 MiB, or about 55,000 IPv4 networks in a plain list.
networkConfigMaps: []

# Memory for counters, in MiB. Must be below resources.limits.memory; leave at least 128 MiB of headroom.
maxMemoryMb: 256
# Threads that serve checks. With 0, a sidecar has one, and any other node one for each CPU.
workers: 0
# Extra lines for node.toml, such as `check_deadline_ms = 30`. Write the keys of a table with dots, not under a header:
# `envoy.shadow_mode = true`. A line replaces the chart's own line for that key. Leave node_id, quic.advertise and
# the ports alone, because the pod, its probes and the Services determine them.
settings: ""
events:
  # Secret whose key `secret` signs the webhook's requests. Set `events.webhook` in `settings`.
  # All its keys appear in /etc/tollgate/events, for `events.webhook_ca_file` and `events.webhook_token_file`.
  webhookSecret: ""
# Further variables of the node's container, such as HTTPS_PROXY, and further volumes with their mounts.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
# Extra seeds for a cluster that spans namespaces: "dns:tollgate.OTHER-NAMESPACE.svc:7601". List every other namespace.
seeds: []
# How old a DNS answer can be, at most 4m. A new pod that meets no peer stays unready for this long.
# Set it to "" if some nodes are not behind any of the seeds' DNS names. A minority must then be told to forget lost pods.
dnsTtl: 30s
# A key's standby is in another zone than its owner. By default each host is a zone. Set at most one of these.
zone:
  # The pod label that holds the zone. Kubernetes 1.35 and later copy topology.kubernetes.io/zone from the host.
  label: ""
  # A fixed zone for all pods of this release.
  name: ""
# Networks of a load balancer or CDN before the proxy that calls /v1/forward-auth, such as ["10.8.0.0/16"]. All
# requests through an unlisted one count as one client. Empty means loopback; a list replaces that.
trustedProxies: []

# The HTTP API on port 7600.
http:
  # Secret with the key `token`, in place of the key `service-token` of the cluster's Secret. Callers in other pods
  # need that token, unless `settings` has `http.require_token = false`.
  serviceTokenSecret: ""
  # Secret with tls.crt and tls.key, which turns on TLS, also for the probes and the PodMonitor. The kubelet has no
  # client certificate, so the chart rejects `http.authority`.
  tlsSecret: ""
# Envoy's rate limit service on port 7602. The listener is not on loopback, so refunds over TCP need credentials,
# even from a sidecar's own pod. The same holds for Redis.
grpc:
  enabled: false
  # Secret with the key `token`, which callers must then present. To do without it and without client
  # certificates, add `grpc.require_token = false` to `settings`.
  tokenSecret: ""
  # Secret with tls.crt and tls.key, which turns on TLS.
  tlsSecret: ""
  # Require client certificates from the ca.crt in tlsSecret.
  clientCertificates: false
envoy:
  # An existing ConfigMap of envoyproxy/ratelimit YAML files. Nodes reload it without a restart.
  configMap: ""
  # "all" or "exceeded": the counters that a refused request is charged to.
  chargeRefused: all
  mergeDomains: false
  metadata: false
# CL.THROTTLE on port 7603.
redis:
  enabled: false
  # Secret with the key `token`, which callers must then present as their password. As for grpc.
  tokenSecret: ""
  # As for grpc.
  tlsSecret: ""
  clientCertificates: false
# Offer HTTP/3 on the QUIC port. Clients find the nodes through the headless Service.
http3: true
# Sidecar mode only. Also listen on http.sock, and on grpc.sock and redis.sock if those protocols are enabled, in the
# volume tollgate-sockets. Any container that mounts the volume can connect.
unixSockets: false

# There is no CPU limit, because checks wait for a throttled node. If the namespace demands one, set limits.cpu, which
# also applies to the init container. For sidecars, see small-sidecar.yaml.
resources:
  requests:
    cpu: 250m
    memory: 512Mi
  limits:
    memory: 512Mi

service:
  # Tells a service mesh to balance the HTTP port's connections, and not each request.
  opaque: false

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
  # NetworkPolicyPeers that may reach the gRPC and Redis ports, if those are enabled.
  clientsFrom:
    - namespaceSelector: {}
      podSelector:
        matchLabels:
          tollgate/client: "true"
  # NetworkPolicyPeers other than nodes that may reach UDP port 7601: HTTP/3 and QUIC clients.
  quicFrom: []
  # Sidecar mode only. The policy isolates the whole pod, so choose how traffic reaches the service: list its
  # sources in serviceFrom, or set servicePorts to [] if another NetworkPolicy already allows them.
  servicePorts: [8080]
  # NetworkPolicyPeers that may reach servicePorts.
  serviceFrom: []
  # Not in sidecar mode. NetworkPolicyEgressRules in addition to peers and DNS, such as one for a trace collector.
  # Without any, the port of `events.webhook` is allowed.
  extraEgress: []
  # Further NetworkPolicyIngressRules, such as one for a service mesh's port.
  extraIngress: []

# Requires the Prometheus Operator CRDs.
podMonitor:
  enabled: false
  labels: {}
  # With http.tlsSecret. By default, Prometheus trusts its ca.crt and expects the name NAME-http.NAMESPACE.svc.
  tlsConfig: {}
# The rules of alerts.yaml. Requires the same CRDs. Also put `min_members` in `settings`.
prometheusRule:
  enabled: false
  labels: {}
  # The scrape job of the nodes. The default is that of the PodMonitor.
  job: ""

daemonset:
  # By default, each node stops before its successor starts, which needs no spare room on the host. If `helm upgrade`
  # finds a single host, the successor starts first, to keep the counts. To have that always:
  #   {rollingUpdate: {maxUnavailable: 0, maxSurge: 1}}
  updateStrategy: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""

statefulset:
  replicas: 3
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  # Replaces the default, which prefers different hosts. A constraint without a labelSelector
  # selects the cluster's pods.
  topologySpreadConstraints: []

# StatefulSet mode only, but `interval` and `minWindow` also apply to sidecars.
persistence:
  # Each node's volume. Keep it larger than maxDiskMb, plus the caps of any events.
  size: 5Gi
  # Empty means the default StorageClass.
  storageClass: ""
  maxDiskMb: 4096
  interval: 1s
  minWindow: 1m

sidecar:
  # Deploys an example service with the sidecar. Your own chart includes the templates in _node.tpl instead.
  example: false
  # Disable if the service has its own PodDisruptionBudget. A pod that matches two cannot be evicted.
  podDisruptionBudget: true
  # Caps the counters that a node saves in its pod's emptyDir, from which it resumes after a crash.
  # At least 64; 0 saves nothing. Beyond the cap, `status` warns, and a crash can lose the counts that no other node
  # has. Any `persistence` line in `settings` replaces all of the chart's.
  maxDiskMb: 256
