# Annotations for an Ingress. A refused client gets 403 without Retry-After or rate limit headers, and every client gets
# 500 if the node does not respond.
nginx.ingress.kubernetes.io/auth-url: "http://tollgate-http.tollgate.svc.cluster.local:7600/v1/forward-auth/default?deny_status=403&undecided_status=403"
# The controller sets X-Original-URL, X-Original-Method and X-Forwarded-For. This keeps clients from forging the other
# forwarding headers. It needs `allow-snippet-annotations: "true"` and `annotations-risk-level: Critical` in the
# controller's ConfigMap, which let anyone who can write an Ingress add nginx configuration.
nginx.ingress.kubernetes.io/auth-snippet: |
  proxy_set_header X-Forwarded-Uri "";
  proxy_set_header X-Forwarded-Method "";
  proxy_set_header X-Forwarded-Host $host;
  proxy_set_header X-Forwarded-Content-Length $http_content_length;
  proxy_set_header X-Original-URI "";
  proxy_set_header Tollgate-Token TOKEN;
  proxy_set_header Tollgate-Withdraw on-close;
  proxy_set_header Tollgate-Rejected-Status 404;
  proxy_intercept_errors on;
  error_page 404 = @tollgate_open;
# Admits a request whose check the node rejects, as for a wrong token or policy. A host can have only one server snippet.
nginx.ingress.kubernetes.io/server-snippet: |
  location @tollgate_open { return 200; }
