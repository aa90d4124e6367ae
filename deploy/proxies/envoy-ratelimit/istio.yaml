# Limits Istio's ingress gateway, with the chart in the namespace `tollgate`. README.md explains the settings.
apiVersion: networking.istio.io/v1alpha3
kind: EnvoyFilter
metadata: { name: tollgate, namespace: istio-system }
spec:
  workloadSelector:
    labels: { istio: ingressgateway }
  configPatches:
    - applyTo: HTTP_FILTER
      match:
        context: GATEWAY
        listener:
          filterChain:
            filter:
              name: envoy.filters.network.http_connection_manager
              subFilter: { name: envoy.filters.http.router }
      patch:
        operation: INSERT_BEFORE
        value:
          name: envoy.filters.http.ratelimit
          typed_config:
            "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
            domain: site
            timeout: 600s
            enable_x_ratelimit_headers: DRAFT_VERSION_03
            rate_limit_service:
              transport_api_version: V3
              grpc_service:
                envoy_grpc:
                  cluster_name: outbound|7602||tollgate-http.tollgate.svc.cluster.local
                  authority: tollgate-http.tollgate.svc.cluster.local
                retry_policy:
                  retry_on: reset,connect-failure,refused-stream
                  num_retries: 1000000
                  retry_back_off: { base_interval: 0.1s, max_interval: 0.2s }
                initial_metadata:
                  - { key: x-envoy-upstream-rq-per-try-timeout-ms, value: "4000" }
                  - { key: tollgate-withdraw, value: on-close }
                  - { key: authorization, value: Bearer TOKEN }
    - applyTo: VIRTUAL_HOST
      match: { context: GATEWAY }
      patch:
        operation: MERGE
        value:
          rate_limits:
            - actions: [remote_address: {}]
    - applyTo: CLUSTER
      match:
        cluster: { service: tollgate-http.tollgate.svc.cluster.local, portNumber: 7602 }
      patch:
        operation: MERGE
        value:
          common_lb_config: { healthy_panic_threshold: { value: 0 } }
          health_checks:
            - grpc_health_check: { authority: localhost }
              interval: 0.1s
              no_traffic_interval: 0.1s
              timeout: 1.5s
              unhealthy_threshold: 2
              healthy_threshold: 1
    - applyTo: NETWORK_FILTER
      match:
        context: GATEWAY
        listener: { filterChain: { filter: { name: envoy.filters.network.http_connection_manager } } }
      patch:
        operation: MERGE
        value:
          typed_config:
            "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
            stream_idle_timeout: 300s
