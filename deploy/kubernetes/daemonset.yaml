# Generated from deploy/helm/tollgate by deploy/check --write. See docs/guide/kubernetes.md.
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: tollgate
  namespace: tollgate
  labels:
    app.kubernetes.io/name: tollgate
    app.kubernetes.io/instance: tollgate
    app.kubernetes.io/version: "0.12.0"
spec:
  podSelector:
    matchLabels:
      tollgate/cluster: prod
  policyTypes:
    - Ingress
    - Egress
  ingress:
    # Peer traffic.
    - from:
        - podSelector:
            matchLabels:
              tollgate/cluster: prod
      ports:
        - port: 7601
          protocol: UDP
    # Checks from other pods, and metrics.
    - from:
        - namespaceSelector: {}
          podSelector:
            matchLabels:
              tollgate/client: "true"
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - port: 7600
  egress:
    - to:
        - podSelector:
            matchLabels:
              tollgate/cluster: prod
      ports:
        - port: 7601
          protocol: UDP
    # DNS, for peer discovery.
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
---
# Nodes reload this file without a restart.
apiVersion: v1
kind: ConfigMap
metadata:
  name: tollgate-policies
  namespace: tollgate
  labels:
    app.kubernetes.io/name: tollgate
    app.kubernetes.io/instance: tollgate
    app.kubernetes.io/version: "0.12.0"
  annotations:
    tollgate/certificates: secret
    tollgate/require-token: "true"
data:
  policies.toml: |
    [[limit]]
    name = "per-ip"
    key = ["ip"]
    limit = 100
    window = "1m"
---
# Peer discovery.
apiVersion: v1
kind: Service
metadata:
  name: tollgate
  namespace: tollgate
  labels:
    app.kubernetes.io/name: tollgate
    app.kubernetes.io/instance: tollgate
    app.kubernetes.io/version: "0.12.0"
spec:
  clusterIP: None
  # Nodes must discover each other before they can become ready.
  publishNotReadyAddresses: true
  selector:
    tollgate/cluster: prod
  ports:
    - name: quic
      port: 7601
      protocol: UDP
---
# Services send checks to http://tollgate-http.tollgate.svc:7600.
apiVersion: v1
kind: Service
metadata:
  name: tollgate-http
  namespace: tollgate
  labels:
    app.kubernetes.io/name: tollgate
    app.kubernetes.io/instance: tollgate
    app.kubernetes.io/version: "0.12.0"
spec:
  selector:
    tollgate/cluster: prod
  # Any node can serve a check, but a nearby one is faster. Prefer the caller's host from Kubernetes 1.34,
  # and the caller's zone before that.
  trafficDistribution: PreferClose
  ports:
    - name: http
      port: 7600
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: tollgate
  namespace: tollgate
  labels:
    app.kubernetes.io/name: tollgate
    app.kubernetes.io/instance: tollgate
    app.kubernetes.io/version: "0.12.0"
spec:
  selector:
    matchLabels:
      tollgate/cluster: prod
  updateStrategy:
    # Each node hands off its counts and stops before its successor starts, so a full host can roll too.
    # On a single host, swap the two numbers, or a rollout resets the counters.
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 1
      maxSurge: 0
  minReadySeconds: 10
  template:
    metadata:
      labels:
        app.kubernetes.io/name: tollgate
        app.kubernetes.io/instance: tollgate
        app.kubernetes.io/version: "0.12.0"
        tollgate/cluster: prod
      annotations:
        kubectl.kubernetes.io/default-container: tollgate
        tollgate/node.toml: |
          # node_id and quic.advertise come from the pod: TOLLGATE_NODE_ID and TOLLGATE_QUIC_ADVERTISE.
          data_dir = "/var/lib/tollgate"
          policies = "/etc/tollgate/policies/policies.toml"
          secret_file = "/etc/tollgate/cluster/secret"
          seeds = ["dns:tollgate.tollgate.svc:7601"]
          max_memory_mb = 256

          http.listen = "0.0.0.0:7600"
          http.require_token = true
          http.token_file = "/etc/tollgate/cluster/token"
          http.service_token_file = "/etc/tollgate/cluster/service-token"

          quic.listen = "0.0.0.0:7601"

          log.format = "json"
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Covers 5 s of preStop and up to 10 s of handoff, with a margin.
      terminationGracePeriodSeconds: 30
      containers:
        - name: tollgate
          image: tollgate:0.12.0
          imagePullPolicy: IfNotPresent
          args: [node, --config=/etc/tollgate/node/node.toml]
          env:
            # The pod name is unique in its namespace, so it serves as the node ID.
            - name: TOLLGATE_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # The address that peers connect to.
            - name: TOLLGATE_QUIC_ADVERTISE
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            # How old the cluster DNS's list of peers can be.
            - name: TOLLGATE_DNS_TTL
              value: "30s"
            # A key's standby is in another zone than its owner.
            - name: TOLLGATE_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            # A worker for each CPU of the container's limit, or else of the host.
            - name: TOLLGATE_WORKERS
              valueFrom:
                resourceFieldRef:
                  resource: limits.cpu
                  divisor: "1"
            # A node that restarts in its pod skips the wait for DNS, and `status` says what a stop would lose.
            - name: TOLLGATE_TEMPORARY_DATA_DIR
              value: "true"
            # Commands in this container need no token flag.
            - name: TOLLGATE_TOKEN_FILE
              value: "/etc/tollgate/cluster/token"
          ports:
            - name: tollgate-http
              containerPort: 7600
            - name: tollgate-quic
              containerPort: 7601
              protocol: UDP
          # Succeeds once the node serves checks, even if it is still discovering peers.
          startupProbe:
            httpGet:
              path: /livez
              port: tollgate-http
            periodSeconds: 1
            failureThreshold: 60
          # Checks only this process, so a network partition does not restart nodes.
          livenessProbe:
            httpGet:
              path: /livez
              port: tollgate-http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Succeeds once the node has received its counters. After that it does not depend on peers.
          readinessProbe:
            httpGet:
              path: /readyz
              port: tollgate-http
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
            seccompProfile:
              type: RuntimeDefault
          resources:
            limits:
              memory: 512Mi
            requests:
              cpu: 250m
              memory: 512Mi
          volumeMounts:
            - name: tollgate-files
              mountPath: /etc/tollgate/node
              readOnly: true
            # Kubernetes does not update subPath mounts, so mount the whole directory.
            - name: tollgate-policies
              mountPath: /etc/tollgate/policies
              readOnly: true
            - name: tollgate-cluster
              mountPath: /etc/tollgate/cluster
              readOnly: true
            - name: tollgate-data
              mountPath: /var/lib/tollgate
          # Keep serving until the pod has been removed from the Service endpoints.
          lifecycle:
            preStop:
              sleep:
                seconds: 5
      volumes:
        - name: tollgate-files
          downwardAPI:
            items:
              - path: node.toml
                fieldRef:
                  fieldPath: metadata.annotations['tollgate/node.toml']
        - name: tollgate-policies
          configMap:
            name: tollgate-policies
        - name: tollgate-cluster
          secret:
            secretName: tollgate-secret
        - name: tollgate-data
          emptyDir: {}
