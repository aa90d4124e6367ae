# /metrics needs no token and shows no customer, so give Prometheus none. The alerts expect this job name.
scrape_configs:
  - job_name: tollgate
    scrape_interval: 5s
    static_configs:
      - targets: ["10.0.0.1:7600", "10.0.0.2:7600", "10.0.0.3:7600"]

# A copy of deploy/helm/tollgate/alerts.yaml.
rule_files: [alerts.yaml]
