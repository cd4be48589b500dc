type: MeshMetric
mesh: default
name: golden
spec:
  default:
    applications: [{name: shop, path: /stats, port: 8002}]
    backends: [{type: Prometheus, prometheus: {port: 5670, path: /metrics, tls: {mode: Disabled}}}]
