type: MeshHealthCheck
mesh: default
name: golden
spec:
  to:
  - targetRef: {kind: MeshService, name: stock}
    default: {interval: 7s, timeout: 2s, unhealthyThreshold: 4, http: {path: /alive, expectedStatuses: [200, 204]}}
  - targetRef: {kind: MeshService, name: ledger}
    default: {interval: 9s, tcp: {send: cGluZw==, receive: [cG9uZw==]}}
