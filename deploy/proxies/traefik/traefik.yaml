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
ping:
  manualRouting: true
providers:
  file:
    filename: dynamic.yaml
