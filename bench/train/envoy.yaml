domain: mesh
descriptors:
  - key: account
    rate_limit: { unit: minute, requests_per_unit: 400 }
  - key: plan
    value: free
    descriptors:
      - key: account
        rate_limit: { unit: second, requests_per_unit: 3 }
