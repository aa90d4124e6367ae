# Helm values for billing. Each node keeps undelivered usage on its own volume, and posts it to one receiver.
mode: statefulset
persistence:
  # Holds the saved counters, the usage journal and the webhook's spool.
  size: 8Gi
events:
  webhookSecret: tollgate-webhook
settings: |
  events.webhook = "https://billing.example.com/tollgate"
  # For a private CA, add ca.crt to the Secret:
  # events.webhook_ca_file = "/etc/tollgate/events/ca.crt"
