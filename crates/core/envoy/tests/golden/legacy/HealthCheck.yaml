type: HealthCheck
mesh: default
name: golden
sources: [{match: {kuma.io/service: shop}}]
destinations: [{match: {kuma.io/service: stock}}]
conf:
  interval: 5s
  timeout: 2s
  unhealthyThreshold: 2
  healthyThreshold: 1
  healthyPanicThreshold: 20
  # A header without `append` is appended.
  http: {path: /health, expectedStatuses: [204], requestHeadersToAdd: [{header: {key: x-probe, value: mesh}}]}
