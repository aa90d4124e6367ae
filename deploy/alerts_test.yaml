# For `promtool test rules`. Each case lists every alert that fires within 15 minutes.
rule_files: [helm/tollgate/alerts.yaml]
evaluation_interval: 1m
tests:
  - name: a rolling restart
    interval: 1m
    input_series:
      - series: 'up{job="tollgate", instance="n1"}'
        values: 1 0 1x13
      - series: 'up{job="tollgate", instance="n2"}'
        values: 1 1 0 1x12
      - series: 'up{job="tollgate", instance="n3"}'
        values: 1 1 1 0 1x11
      - series: 'tollgate_cluster_members{job="tollgate", phase="active", instance="n1"}'
        values: 3 3 2 3x12
      - series: 'tollgate_cluster_members{job="tollgate", phase="active", instance="n2"}'
        values: 3 2 3x13
      - series: 'tollgate_limit_checks_total{job="tollgate", decided_by="fallback"}'
        values: 0 0 4x13
      - series: 'tollgate_node_pauses_total{job="tollgate"}'
        values: 0 0 1x13
      - series: 'tollgate_cluster_warnings{job="tollgate", kind="node"}'
        values: 0 1 1 0x12
      - series: 'tollgate_certificate_remaining_seconds{job="tollgate"}'
        values: 80000x15
      - series: 'tollgate_certificate_renews{job="tollgate"}'
        values: 1x15
      - series: 'tollgate_listener_certificate_remaining_seconds{job="tollgate", listener="http"}'
        values: 80000x15
    promql_expr_test:
      - expr: count by (alertname) (last_over_time(ALERTS{alertstate="firing"}[15m]))
        eval_time: 15m
        exp_samples: []
  - name: two of three nodes stop
    interval: 1m
    input_series:
      - series: 'up{job="tollgate", instance="n1"}'
        values: 1x15
      - series: 'up{job="tollgate", instance="n2"}'
        values: 1 0x14
      - series: 'up{job="tollgate", instance="n3"}'
        values: 1 0x14
    promql_expr_test:
      - expr: count by (alertname) (last_over_time(ALERTS{alertstate="firing"}[15m]))
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="TollgateNodeDown"}', value: 2 }
  - name: a node leaves service discovery
    interval: 1m
    input_series:
      - series: 'up{job="tollgate", instance="n1"}'
        values: 1x15
      - series: 'up{job="tollgate", instance="n2"}'
        values: 1 stale
      - series: 'tollgate_cluster_warnings{job="tollgate", kind="too_few_members"}'
        values: 0 0 1x13
    promql_expr_test:
      - expr: count by (alertname) (last_over_time(ALERTS{alertstate="firing"}[15m]))
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="TollgateTooFewMembers"}', value: 1 }
  - name: a service has a wrong token
    interval: 1m
    input_series:
      - series: 'up{job="tollgate", instance="n1"}'
        values: 1x15
      - series: 'tollgate_cluster_warnings{job="tollgate", kind="rejected_checks"}'
        values: 0 0 1x13
    promql_expr_test:
      - expr: count by (alertname, severity) (last_over_time(ALERTS{alertstate="firing"}[15m]))
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="TollgateChecksRejected", severity="critical"}', value: 1 }
  - name: all nodes stop
    interval: 1m
    input_series:
      - series: 'up{job="tollgate", instance="n1"}'
        values: 1 0x14
    promql_expr_test:
      - expr: count by (alertname) (last_over_time(ALERTS{alertstate="firing"}[15m]))
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="TollgateNodeDown"}', value: 1 }
          - { labels: '{alertname="TollgateNoNodes"}', value: 1 }
  - name: all nodes leave service discovery
    interval: 1m
    input_series:
      - series: 'up{job="tollgate", instance="n1"}'
        values: 1 stale
      - series: 'up{job="other"}'
        values: 1x15
    promql_expr_test:
      - expr: count by (alertname) (last_over_time(ALERTS{alertstate="firing"}[15m]))
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="TollgateNoNodes"}', value: 1 }
  - name: every other fault
    interval: 1m
    input_series:
      - series: 'up{job="tollgate", instance="n1"}'
        values: 1x15
      - series: 'tollgate_cluster_members{job="tollgate", phase="active", instance="n1"}'
        values: 1x15
      - series: 'tollgate_cluster_members{job="tollgate", phase="active", instance="n2"}'
        values: 2x15
      - series: 'tollgate_limit_checks_total{job="tollgate", decided_by="fallback"}'
        values: 0+9x15
      - series: 'tollgate_node_pauses_total{job="tollgate"}'
        values: 0+1x15
      - series: 'tollgate_cluster_warnings{job="tollgate", kind="certificates"}'
        values: 1x15
      - series: 'tollgate_policies_rejected{job="tollgate"}'
        values: 1x15
      - series: 'tollgate_certificates_rejected{job="tollgate"}'
        values: 1x15
      - series: 'tollgate_store_evictions_total{job="tollgate", kind="at_limit"}'
        values: 0+1x15
      - series: 'tollgate_certificate_remaining_seconds{job="tollgate"}'
        values: 80000x15
      - series: 'tollgate_certificate_renews{job="tollgate"}'
        values: 0x15
      - series: 'tollgate_listener_certificate_remaining_seconds{job="tollgate", listener="http"}'
        values: 1200000x15
    promql_expr_test:
      - expr: count by (alertname) (last_over_time(ALERTS{alertstate="firing"}[15m]))
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="TollgateWarning"}', value: 1 }
          - { labels: '{alertname="TollgatePartitioned"}', value: 1 }
          - { labels: '{alertname="TollgateFallback"}', value: 1 }
          - { labels: '{alertname="TollgatePoliciesRejected"}', value: 1 }
          - { labels: '{alertname="TollgateEvictions"}', value: 1 }
          - { labels: '{alertname="TollgatePauses"}', value: 1 }
          - { labels: '{alertname="TollgateNodeCertificateExpiring"}', value: 1 }
          - { labels: '{alertname="TollgateListenerCertificateExpiring"}', value: 1 }
          - { labels: '{alertname="TollgateCertificatesRejected"}', value: 1 }
