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
    # The service in the same pod, which this policy also isolates.
    - from:
        - podSelector:
            matchLabels:
              app: frontend
      ports:
        - port: 8080
---
# Draining hosts evicts one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tollgate
  namespace: tollgate
  labels:
    app.kubernetes.io/name: tollgate
    app.kubernetes.io/instance: tollgate
    app.kubernetes.io/version: "0.12.0"
spec:
  maxUnavailable: 1
  # An unready pod must not block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      tollgate/cluster: prod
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
# An example. Replace the `service` container with your own, which calls http://127.0.0.1:7600.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: tollgate-example
  namespace: tollgate
  labels:
    app: tollgate-example
spec:
  replicas: 3
  selector:
    matchLabels:
      app: tollgate-example
  template:
    metadata:
      labels:
        app: tollgate-example
        tollgate/cluster: prod
      annotations:
        kubectl.kubernetes.io/default-container: service
        tollgate/node.toml: |
          # node_id and quic.advertise come from the pod: TOLLGATE_NODE_ID and TOLLGATE_QUIC_ADVERTISE.
          data_dir = "/var/lib/tollgate"
          policies = "/etc/tollgate/policies/policies.toml"
          secret_file = "/etc/tollgate/cluster/secret"
          seeds = ["dns:tollgate.tollgate.svc:7601"]
          max_memory_mb = 256

          persistence.interval = "1s"
          persistence.min_window = "1m"
          persistence.max_disk_mb = 256

          http.listen = "0.0.0.0:7600"
          http.require_token = true
          # The service in the same pod may check without a token.
          http.open_on_loopback = true
          http.token_file = "/etc/tollgate/cluster/token"
          http.service_token_file = "/etc/tollgate/cluster/service-token"

          quic.listen = "0.0.0.0:7601"

          log.format = "json"
    spec:
      automountServiceAccountToken: false
      # Covers 30 s for the service, which stops first, and up to 10 s of handoff.
      terminationGracePeriodSeconds: 45
      initContainers:
        # A native sidecar starts before the service and stops after it.
        - restartPolicy: Always
          name: tollgate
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
      containers:
        - name: service
          image: nginxinc/nginx-unprivileged:1.29-alpine
          env:
            - name: TOLLGATE_URL
              value: http://127.0.0.1:7600
            - name: TOLLGATE_TOKEN
              valueFrom:
                secretKeyRef:
                  name: "tollgate-secret"
                  key: service-token
          ports:
            - name: http
              containerPort: 8080
          readinessProbe:
            httpGet:
              path: /
              port: http
          securityContext:
            runAsNonRoot: true
            runAsUser: 101
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
            seccompProfile:
              type: RuntimeDefault
          resources:
            requests:
              cpu: 50m
              memory: 64Mi
            limits:
              memory: 64Mi
          volumeMounts:
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: tmp
          emptyDir: {}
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
          emptyDir:
            sizeLimit: 2048Mi
