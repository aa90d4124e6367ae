entryPoints:
  web:
    address: ":8000"
    http:
      maxHeaderBytes: 16384
      middlewares: [tollgate@file]
  tollgate:
    address: "127.0.0.1:7699"
    forwardedHeaders:
      trustedIPs: ["127.0.0.1"]
    transport:
      lifeCycle:
        # Keep this a second longer than that of any other entry point, or requests get 500 while Traefik drains.
        requestAcceptGraceTimeout: 1s
providers:
  file:
    filename: dynamic.yaml
