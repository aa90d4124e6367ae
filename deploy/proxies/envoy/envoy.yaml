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
                max_request_headers_kb: 48
                route_config:
                  virtual_hosts:
                    - name: site
                      domains: ["*"]
                      routes:
                        - match: { prefix: / }
                          route: { cluster: service }
                http_filters:
                  - name: tollgate
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ext_authz.v3.ExtAuthz
                      status_on_error: { code: ServiceUnavailable }
                      encode_raw_headers: true
                      allowed_headers:
                        patterns:
                          - safe_regex: { regex: "[^:].*" }
                      disallowed_headers:
                        patterns:
                          # With these, a client could describe another request, or control the node or the check's retries.
                          - safe_regex: { regex: "x-forwarded-(method|uri|host)|x-original-(method|uri|url)" }
                          - prefix: tollgate-
                          - prefix: x-envoy-
                          # These describe the client's connection or body.
                          - safe_regex: { regex: "connection|expect|te|transfer-encoding|upgrade" }
                      http_service:
                        server_uri: { uri: "http://127.0.0.1:7600", cluster: tollgate, timeout: 30s }
                        retry_policy:
                          retry_on: reset,connect-failure
                          num_retries: 20
                          retry_back_off: { base_interval: 0.1s, max_interval: 0.1s }
                        authorization_request:
                          headers_to_add:
                            - { key: x-envoy-upstream-rq-per-try-timeout-ms, value: "4000" }
                            - { key: tollgate-withdraw, value: on-close }
                            # Keep the leading spaces, which the node ignores. Without them, Envoy would not overwrite a
                            # forged length with an empty one, and would turn the failed check of a gRPC call into 200.
                            - { key: x-forwarded-content-length, value: " %REQ(content-length)%" }
                            - { key: content-type, value: " %REQ(content-type)%" }
                        path_prefix: /v1/forward-auth/api
                        authorization_response:
                          allowed_client_headers:
                            patterns:
                              - exact: cache-control
                              - exact: content-type
                              - exact: retry-after
                              - prefix: ratelimit
                              - prefix: x-ratelimit
                          allowed_client_headers_on_success:
                            patterns:
                              - prefix: ratelimit
                              - prefix: x-ratelimit
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
    # Admits everything. It is used only while the node fails its health check.
    - address:
        socket_address: { address: 127.0.0.1, port_value: 7699 }
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: unchecked
                route_config:
                  virtual_hosts:
                    - name: unchecked
                      domains: ["*"]
                      routes:
                        - match: { prefix: / }
                          direct_response: { status: 200 }
                http_filters:
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
  clusters:
    - name: tollgate
      connect_timeout: 4s
      circuit_breakers:
        thresholds:
          - { max_connections: 10000, max_pending_requests: 10000, max_requests: 10000, max_retries: 10000 }
      health_checks:
        - http_health_check: { path: /livez, host: localhost }
          interval: 0.1s
          no_traffic_interval: 0.1s
          timeout: 1.5s
          unhealthy_threshold: 2
          healthy_threshold: 1
      load_assignment:
        cluster_name: tollgate
        endpoints:
          - lb_endpoints:
              - endpoint:
                  address:
                    socket_address: { address: 127.0.0.1, port_value: 7600 }
          - priority: 1
            lb_endpoints:
              - endpoint:
                  health_check_config: { disable_active_health_check: true }
                  address:
                    socket_address: { address: 127.0.0.1, port_value: 7699 }
    - name: service
      load_assignment:
        cluster_name: service
        endpoints:
          - lb_endpoints:
              - endpoint:
                  address:
                    socket_address: { address: 127.0.0.1, port_value: 8080 }
