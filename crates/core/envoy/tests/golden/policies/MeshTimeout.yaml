type: MeshTimeout
mesh: default
name: golden
spec:
  to:
  - targetRef: {kind: MeshService, name: stock}
    default: {connectionTimeout: 2s, idleTimeout: 10m, http: {requestTimeout: 3s, streamIdleTimeout: 45s}}
---
type: MeshTimeout
mesh: default
name: golden-inbound
spec:
  rules:
  - default: {idleTimeout: 20m, http: {requestTimeout: 6s, requestHeadersTimeout: 1s}}
