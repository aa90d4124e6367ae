# tail -n 0 -F /var/log/envoy/access.log | tollgate follow

# Start Envoy with --file-flush-interval-msec 100, or it holds rows back for ten seconds.
# In the site's connection manager:
access_log:
  - name: envoy.access_loggers.file
    # Skip Envoy's own request for an error page, or each failure would count twice.
    filter:
      extension_filter:
        name: envoy.access_loggers.extension_filters.cel
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.access_loggers.filters.cel.v3.ExpressionFilter
          expression: "'tollgate.request' in filter_state"
    typed_config:
      "@type": type.googleapis.com/envoy.extensions.access_loggers.file.v3.FileAccessLog
      path: /var/log/envoy/access.log
      log_format:
        json_format:
          time: "%START_TIME%"
          ip: "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%"
          request: "%FILTER_STATE(tollgate.request:PLAIN)%"
          status: "%RESPONSE_CODE%"
          header.authorization: "%CEL(request.headers['authorization'].matches('(?i)^basic') ? 'Basic REDACTED' : '')%"
          header.x-forwarded-for: "%REQ(X-FORWARDED-FOR)%"
          header.sec-fetch-dest: "%REQ(SEC-FETCH-DEST)%"

# In the mutations of its mark-first-pass. A rewrite or an error page changes the method and path, but comes later.
- append:
    header: { key: tollgate-request, value: "%REQ(:METHOD)% %REQ(:PATH)% %PROTOCOL%" }
    append_action: OVERWRITE_IF_EXISTS_OR_ADD

# At the top of its http_filters:
- name: keep-request
  typed_config:
    "@type": type.googleapis.com/envoy.extensions.filters.http.set_filter_state.v3.Config
    on_request_headers:
      - object_key: tollgate.request
        factory_key: envoy.string
        skip_if_empty: true
        format_string:
          text_format_source: { inline_string: "%REQ(TOLLGATE-REQUEST)%" }
          omit_empty_values: true
- name: unmark-request
  typed_config:
    "@type": type.googleapis.com/envoy.extensions.filters.http.header_mutation.v3.HeaderMutation
    mutations: { request_mutations: [remove: tollgate-request] }
