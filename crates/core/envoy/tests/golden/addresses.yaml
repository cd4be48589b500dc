type: MeshTrafficPermission
mesh: default
name: golden
spec:
  rules:
  - default:
      allow: [{plainTextFrom: 198.51.100.0/30}]
      deny: [{plainTextFrom: 198.51.100.1}]
