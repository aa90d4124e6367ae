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
        address: http://127.0.0.1:7699/v1/forward-auth/api
        trustForwardHeader: false
        maxResponseBodySize: 1048576
    withdraw:
      headers: { customRequestHeaders: { Tollgate-Withdraw: on-close, Tollgate-Body: always } }
    retry:
      retry: { attempts: 8, initialInterval: 100ms, status: ["502", "504"], disableRetryOnNetworkError: true }
  services:
    site:
      loadBalancer:
        servers: [{ url: "http://127.0.0.1:8080" }]
    tollgate:
      failover: { service: node, fallback: ping@internal }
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
