# One policy of each kind that applies to the gateway of gateway.yaml.
type: MeshTimeout
mesh: default
name: edge
spec:
  targetRef: {kind: Mesh, proxyTypes: [Gateway]}
  from: [{targetRef: {kind: Mesh}, default: {idleTimeout: 1m, http: {requestHeadersTimeout: 2s, streamIdleTimeout: 40s}}}]
  to: [{targetRef: {kind: Mesh}, default: {connectionTimeout: 3s, http: {requestTimeout: 4s}}}]
---
type: MeshRetry
mesh: default
name: edge
spec:
  targetRef: {kind: MeshGateway, name: edge}
  to: [{targetRef: {kind: Mesh}, default: {http: {numRetries: 2}, tcp: {maxConnectAttempt: 3}}}]
---
type: MeshRateLimit
mesh: default
name: edge
spec:
  targetRef: {kind: MeshGateway, name: edge}
  to:
    - targetRef: {kind: Mesh}
      default: {local: {http: {requestRate: {num: 5, interval: 1s}}, tcp: {connectionRate: {num: 6, interval: 1s}}}}
---
type: MeshFaultInjection
mesh: default
name: edge
spec:
  targetRef: {kind: MeshGateway, name: edge}
  to: [{targetRef: {kind: Mesh}, default: {http: [{abort: {httpStatus: 418, percentage: 1}}]}}]
---
type: MeshAccessLog
mesh: default
name: edge
spec:
  targetRef: {kind: MeshGateway, name: edge, tags: {port: ledger}}
  to: [{targetRef: {kind: Mesh}, default: {backends: [{type: File, file: {path: /dev/stdout}}]}}]
---
type: MeshTrace
mesh: default
name: edge
spec:
  targetRef: {kind: MeshGateway, name: edge}
  default: {backends: [{type: Zipkin, zipkin: {url: "http://192.0.2.30:9411/api/v2/spans"}}]}
---
type: MeshLoadBalancingStrategy
mesh: default
name: edge
spec:
  targetRef: {kind: MeshGateway, name: edge}
  to:
    - targetRef: {kind: Mesh}
      default: {loadBalancer: {type: Maglev}, hashPolicies: [{type: Header, header: {name: x-user}}]}
---
type: MeshHealthCheck
mesh: default
name: edge
spec:
  targetRef: {kind: MeshGateway, name: edge}
  to: [{targetRef: {kind: Mesh}, default: {http: {path: /health}, tcp: {}}}]
---
type: MeshCircuitBreaker
mesh: default
name: edge
spec:
  targetRef: {kind: MeshGateway, name: edge}
  to: [{targetRef: {kind: Mesh}, default: {connectionLimits: {maxConnections: 9}}}]
---
type: MeshProxyPatch
mesh: default
name: edge
spec:
  targetRef: {kind: MeshGateway, name: edge}
  default:
    appendModifications:
      - listener: {operation: Patch, match: {origin: gateway}, value: "perConnectionBufferLimitBytes: 65536"}
