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
                # An error page or an internal redirect passes the filters again. Only the first pass has this header.
                early_header_mutation_extensions:
                  - name: mark-first-pass
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.http.early_header_mutation.header_mutation.v3.HeaderMutation
                      mutations:
                        - append: { header: { key: tollgate-first, value: "1" }, append_action: OVERWRITE_IF_EXISTS_OR_ADD }
                route_config:
                  virtual_hosts:
                    - name: site
                      domains: ["*"]
                      routes:
                        - match: { prefix: / }
                          route: { cluster: service }
                http_filters:
                  # Without mark-first-pass, this filter turns every check off.
                  - name: find-later-pass
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.header_to_metadata.v3.Config
                      request_rules:
                        - header: tollgate-first
                          remove: true
                          on_header_missing: { metadata_namespace: tollgate, key: checked, value: "1" }
                  - name: tollgate
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ext_authz.v3.ExtAuthz
                      status_on_error: { code: ServiceUnavailable }
                      filter_enabled_metadata: { filter: tollgate, path: [key: checked], value: { present_match: true }, invert: true }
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
                            # With this, the node takes an API key with a comma for one key. It needs encode_raw_headers.
                            - { key: x-forwarded-uri, value: "%REQ(:path)%" }
                            # Keep the leading spaces, which the node ignores. Without them, Envoy would not overwrite a
                            # forged length with an empty one, and would turn the failed check of a gRPC call into 200.
                            - { key: x-forwarded-content-length, value: " %REQ(content-length)%" }
                            - { key: content-type, value: " %REQ(content-type)%" }
                        path_prefix: /v1/forward-auth/default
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
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config: { http_protocol_options: {} }
          http_filters:
            # Admits a request whose check has a wrong token or policy. Each thread logs that at most once a second.
            - name: admit-rejected
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua
                default_source_code:
                  inline_string: |
                    local logged_at
                    function envoy_on_response(handle)
                      local rejected = handle:headers():get("tollgate-rejected")
                      if rejected then
                        handle:headers():replace(":status", "200")
                        if os.time() ~= logged_at then
                          logged_at = os.time()
                          handle:logErr("tollgate: no decision, because the node rejected the " .. rejected)
                        end
                      end
                    end
            - name: envoy.filters.http.upstream_codec
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.http.upstream_codec.v3.UpstreamCodec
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
