type: MeshCircuitBreaker
mesh: default
name: golden
spec:
  to:
  - targetRef: {kind: MeshService, name: stock}
    default:
      connectionLimits: {maxConnections: 64, maxPendingRequests: 16}
      outlierDetection: {interval: 4s, baseEjectionTime: 20s, detectors: {totalFailures: {consecutive: 7}}}
---
type: MeshCircuitBreaker
mesh: default
name: golden-inbound
spec:
  rules:
  - default: {connectionLimits: {maxRequests: 200}}
