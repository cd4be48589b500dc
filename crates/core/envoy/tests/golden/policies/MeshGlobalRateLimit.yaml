type: MeshGlobalRateLimit
mesh: default
name: golden
spec:
  targetRef: {kind: Dataplane, labels: {app: shop}}
  rules:
  - default:
      http:
        requestRate: {num: 30, interval: 10s}
        key: {kind: Header, name: x-key}
        ratelimitOnRequest: [{kind: OnHeader, name: x-plan, limits: [{value: free, requestRate: {num: 1, interval: 1s}}]}]
        onRateLimit: {status: 423, headers: {set: [{name: x-limited, value: "yes"}]}}
