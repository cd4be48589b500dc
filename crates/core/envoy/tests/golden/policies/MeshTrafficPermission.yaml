type: MeshTrafficPermission
mesh: default
name: golden
spec:
  rules:
  - default:
      allow: [{spiffeID: {type: Prefix, value: "spiffe://default"}}]
      deny: [{spiffeID: {type: Exact, value: "spiffe://default/kiosk"}}]
