type: MeshTLS
mesh: default
name: golden
spec:
  rules:
  - default:
      mode: Permissive
      tlsVersion: {min: TLS12, max: TLS13}
      tlsCiphers: [ECDHE-ECDSA-AES256-GCM-SHA384]
