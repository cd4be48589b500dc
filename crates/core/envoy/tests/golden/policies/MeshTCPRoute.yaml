type: MeshTCPRoute
mesh: default
name: golden
spec:
  to:
  - targetRef: {kind: MeshService, name: ledger}
    rules:
    - default:
        backendRefs:
        - {kind: MeshService, name: ledger, port: 5432, weight: 9}
        - {kind: MeshService, name: stock, port: 9000, weight: 1}
