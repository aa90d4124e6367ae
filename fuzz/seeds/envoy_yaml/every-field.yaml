---
domain: shop # a comment
descriptors:
  - &rule
    key: path
    value: "/api/*/b*"
    share_threshold: true
    detailed_metric: false
    value_to_metric: false
    rate_limit: &limit {unit: MINUTE, requests_per_unit: 10, name: 'é'}
    metadata:
      list: [1, 2.5, ~, !!str true, "\u00e9"]
      text: |
        two
        lines
    descriptors:
      - key: user
        shadow_mode: true
        quota_mode: true
        rate_limit: *limit
  - key: plan
    rate_limit:
      unlimited: true
      replaces:
        - name: é
    descriptors: [*rule]
