type: MeshRateLimit
mesh: default
name: golden
spec:
  targetRef: {kind: Dataplane, labels: {app: shop}}
  rules:
  - default:
      local:
        http:
          requestRate: {num: 30, interval: 10s}
          onRateLimit: {status: 423, headers: {set: [{name: x-limited, value: "yes"}]}}
