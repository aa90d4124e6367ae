# tail -n 0 -F /var/log/envoy/access.log | tollgate follow --policy api

# Start Envoy with --file-flush-interval-msec 100, or it holds rows back for ten seconds.
# In the site's connection manager:
access_log:
  - name: envoy.access_loggers.file
    typed_config:
      "@type": type.googleapis.com/envoy.extensions.access_loggers.file.v3.FileAccessLog
      path: /var/log/envoy/access.log
      log_format:
        json_format:
          time: "%START_TIME%"
          ip: "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%"
          method: "%REQ(:METHOD)%"
          path: "%REQ(X-ENVOY-ORIGINAL-PATH?:PATH)%"
          status: "%RESPONSE_CODE%"
          header.authorization: "%CEL(request.headers['authorization'].matches('(?i)^basic') ? 'Basic REDACTED' : '')%"
          header.x-forwarded-for: "%REQ(X-FORWARDED-FOR)%"
