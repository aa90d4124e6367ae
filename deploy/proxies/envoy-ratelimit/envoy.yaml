# Envoy's rate limit filter, with Tollgate as its service. README.md explains the settings.
static_resources:
  listeners:
    - address:
        socket_address: { address: 0.0.0.0, port_value: 8000 }
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: site
                use_remote_address: true
                route_config:
                  virtual_hosts:
                    - name: site
                      domains: ["*"]
                      rate_limits:
                        - actions: [remote_address: {}]
                      routes:
                        - match: { prefix: / }
                          route: { cluster: service }
                http_filters:
                  - name: envoy.filters.http.ratelimit
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
                      domain: site
                      timeout: 600s
                      enable_x_ratelimit_headers: DRAFT_VERSION_03
                      rate_limit_service:
                        transport_api_version: V3
                        grpc_service:
                          envoy_grpc: { cluster_name: tollgate }
                          retry_policy:
                            retry_on: reset,connect-failure,refused-stream
                            num_retries: 1000000
                            retry_back_off: { base_interval: 0.1s, max_interval: 0.2s }
                          initial_metadata:
                            - { key: x-envoy-upstream-rq-per-try-timeout-ms, value: "4000" }
                            - { key: tollgate-withdraw, value: on-close }
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
  clusters:
    - name: tollgate
      connect_timeout: 4s
      circuit_breakers:
        thresholds:
          - { max_pending_requests: 1000000000, max_requests: 1000000000, max_retries: 1000000000 }
      common_lb_config: { healthy_panic_threshold: { value: 0 } }
      health_checks:
        - grpc_health_check: { authority: localhost }
          interval: 0.1s
          no_traffic_interval: 0.1s
          timeout: 1.5s
          unhealthy_threshold: 2
          healthy_threshold: 1
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config: { http2_protocol_options: { max_concurrent_streams: 1024 } }
      load_assignment:
        cluster_name: tollgate
        endpoints:
          - lb_endpoints:
              - endpoint:
                  address:
                    socket_address: { address: 127.0.0.1, port_value: 7602 }
    - name: service
      load_assignment:
        cluster_name: service
        endpoints:
          - lb_endpoints:
              - endpoint:
                  address:
                    socket_address: { address: 127.0.0.1, port_value: 8080 }
