type: MeshPassthrough
mesh: default
name: golden
spec:
  default:
    passthroughMode: Matched
    appendMatch:
    - {type: Domain, value: files.example, port: 443, protocol: tls}
    - {type: CIDR, value: 198.51.100.0/24, port: 22, protocol: tcp}
