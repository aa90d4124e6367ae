# tail -n 0 -F /var/log/traefik/access.log | tollgate follow --field header.authorization=request_Tollgate-Credentials

# In the static configuration:
accessLog:
  filePath: /var/log/traefik/access.log
  format: json
  fields:
    headers:
      names: { Tollgate-Credentials: keep, Sec-Fetch-Dest: keep }

# In its entry point `tollgate`:
observability: { accessLogs: false }

# In the dynamic configuration's routers. Traefik cannot log only a header's scheme, so this router
# marks the passwords.
tollgate-basic:
  entryPoints: [tollgate]
  rule: PathPrefix(`/v1/forward-auth/`) && HeaderRegexp(`Authorization`, `(?i)^basic`)
  priority: 1000001
  middlewares: [mark-basic, withdraw, retry]
  service: tollgate

# In its middlewares:
mark-basic:
  headers: { customResponseHeaders: { Tollgate-Credentials: Basic REDACTED } }

# In the headers of its middleware `withdraw`:
customResponseHeaders: { Tollgate-Credentials: "-" }

# In its forwardAuth:
authResponseHeaders: [Tollgate-Credentials]
