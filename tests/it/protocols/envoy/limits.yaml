domain: site
descriptors:
  - key: user
    rate_limit: { unit: year, requests_per_unit: 10, name: per-user }
    metadata: { tier: free, route: { weight: 1 } }
  - key: user
    value: banned
    rate_limit: { unit: year }
  - key: once
    rate_limit: &once { unit: year, requests_per_unit: 1 }
    metadata: { tier: trial, route: { zones: [a, true] } }
  - key: daily
    rate_limit: { unit: day, requests_per_unit: 1 }
  - key: staff
    rate_limit: { unlimited: true, replaces: [{ name: per-user }] }
  - { key: shadow, shadow_mode: true, rate_limit: *once }
  - { key: quota, quota_mode: true, rate_limit: *once }
  - { key: quoted, value: "a\"\\\n", rate_limit: *once }
  - key: path
    value: /files/*
    share_threshold: true
    descriptors: [{ key: user, rate_limit: *once }]
