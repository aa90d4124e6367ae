# Prometheus alert rules for one cluster, whose scrape job is named tollgate. The chart fills in its own job.
groups:
  - name: tollgate
    rules:
      - alert: TollgateNoNodes
        expr: absent(up{job="tollgate"} == 1)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: No node responds, so clients that fail open admit everything.
      - alert: TollgateNodeDown
        expr: up{job="tollgate"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: A node does not respond to scrapes.
      - alert: TollgateTooFewMembers
        expr: max(tollgate_cluster_warnings{job="tollgate", kind="too_few_members"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The cluster is smaller than min_members. Start the missing nodes.
      - alert: TollgateChecksRejected
        expr: max(tollgate_cluster_warnings{job="tollgate", kind="rejected_checks"}) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Nodes reject a caller's checks, so its requests go unchecked. `tollgate status` names the caller.
      - alert: TollgateWarning
        expr: max by (kind) (tollgate_cluster_warnings{job="tollgate", kind!~"too_few_members|rejected_checks"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Run `tollgate status` for the cause and the remedy.
      - alert: TollgatePartitioned
        expr: max(tollgate_cluster_members{job="tollgate", phase="active"}) != min(tollgate_cluster_members{job="tollgate", phase="active"})
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Nodes disagree about the members. Check UDP between them.
      - alert: TollgateFallback
        expr: sum(rate(tollgate_limit_checks_total{job="tollgate", decided_by="fallback"}[2m])) > 0
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: Nodes cannot reach each other, and enforce limits independently.
      - alert: TollgatePoliciesRejected
        expr: max(tollgate_policies_rejected{job="tollgate"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: A policy file is invalid. `tollgate status` names it.
      - alert: TollgateEvictions
        expr: rate(tollgate_store_evictions_total{job="tollgate", kind="at_limit"}[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: Exhausted counters are being evicted. Raise max_memory_mb.
      - alert: TollgatePauses
        expr: rate(tollgate_node_pauses_total{job="tollgate"}[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A node is starved of CPU. Remove any CPU limit.
      - alert: TollgateNodeCertificateExpiring
        expr: tollgate_certificate_remaining_seconds{job="tollgate"} < 30 * 86400 unless tollgate_certificate_renews{job="tollgate"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A node's cluster certificate expires within 30 days.
      - alert: TollgateListenerCertificateExpiring
        # The warning waits for the last quarter of a lifetime, which spares short-lived certificates.
        expr: >-
          tollgate_listener_certificate_remaining_seconds{job="tollgate"} < 30 * 86400
          and on () tollgate_cluster_warnings{job="tollgate", kind="certificates"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: An HTTP, gRPC or Redis certificate is due for renewal.
      - alert: TollgateCertificatesRejected
        expr: tollgate_certificates_rejected{job="tollgate"} > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Certificate files are invalid. Fix them before the node restarts.
