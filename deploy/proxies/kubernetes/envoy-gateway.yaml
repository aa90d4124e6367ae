# Checks the requests of the HTTPRoute `shop`. See https://gateway.envoyproxy.io/latest/tasks/security/ext-auth.
apiVersion: gateway.envoyproxy.io/v1alpha1
kind: SecurityPolicy
metadata: { name: tollgate, namespace: shop }
spec:
  targetRefs:
    - { group: gateway.networking.k8s.io, kind: HTTPRoute, name: shop }
  extAuth:
    # Clients get 503 if no node responds. `true` would also admit requests when a flood overloads the gateway.
    failOpen: false
    # Older releases lack this field, and respond with 403.
    statusOnError: 503
    timeout: 4s
    # List every header that your policy reads, and no forwarding header other than x-forwarded-for.
    headersToExtAuth: [x-forwarded-for, accept, cookie, user-agent, x-api-key]
    http:
      path: /v1/forward-auth/default
      backendRefs:
        - { name: tollgate-http, namespace: tollgate, port: 7600 }
---
# Lets the SecurityPolicy use a Service in another namespace.
apiVersion: gateway.networking.k8s.io/v1beta1
kind: ReferenceGrant
metadata: { name: shop, namespace: tollgate }
spec:
  from:
    - { group: gateway.envoyproxy.io, kind: SecurityPolicy, namespace: shop }
  to:
    - { group: "", kind: Service, name: tollgate-http }
