http:
  routers:
    site:
      entryPoints: [web]
      rule: PathPrefix(`/`)
      service: site
    tollgate:
      entryPoints: [tollgate]
      rule: PathPrefix(`/v1/forward-auth/`)
      priority: 1000000
      middlewares: [withdraw, retry]
      service: tollgate
  middlewares:
    tollgate:
      forwardAuth:
        address: http://127.0.0.1:7699/v1/forward-auth/default
        trustForwardHeader: false
        maxResponseBodySize: 1048576
    # For use behind a load balancer or CDN, which may pass these headers on from the client.
    outer-proxy:
      headers: { customRequestHeaders: { X-Forwarded-Method: "", X-Forwarded-Uri: "", X-Forwarded-Host: "" } }
    withdraw:
      headers:
        customRequestHeaders:
          Tollgate-Withdraw: on-close
          Tollgate-Body: always
          # For a wrong token or policy. No refusal can have a status below 400.
          Tollgate-Rejected-Status: "399"
          X-Forwarded-Content-Length: ""
    # Responds with 200 to everything, because no request has this source.
    admit:
      ipAllowList: { sourceRange: [255.255.255.255], rejectStatusCode: 200 }
    retry:
      retry: { attempts: 8, initialInterval: 100ms, status: ["502", "504"], disableRetryOnNetworkError: true }
  services:
    site:
      loadBalancer:
        servers: [{ url: "http://127.0.0.1:8080" }]
    tollgate:
      failover: { service: node, fallback: unchecked, errors: { status: ["399"] } }
    unchecked:
      middlewares: [admit]
      weighted: { services: [{ name: noop@internal }] }
    node:
      loadBalancer:
        servers: [{ url: "http://127.0.0.1:07600" }]
        # The leading zero above gives the health check a connection of its own.
        healthCheck: { port: 7600, method: HEAD, path: /livez, interval: 100ms, timeout: 3400ms }
        serversTransport: tollgate
  serversTransports:
    tollgate:
      maxIdleConnsPerHost: 1024
      forwardingTimeouts:
        dialTimeout: 3500ms
        responseHeaderTimeout: 3500ms
