# A gateway in the zone of mesh.yaml, with a listener of each protocol. The test adds the Secret "shop-example".
type: Dataplane
mesh: default
name: edge
networking:
  address: 192.0.2.20
  gateway: {type: BUILTIN, tags: {kuma.io/service: edge}}
---
type: MeshGateway
mesh: default
name: edge
selectors: [{match: {kuma.io/service: edge}}]
conf:
  listeners:
    - port: 443
      protocol: HTTPS
      hostname: shop.example.com
      tls: {mode: TERMINATE, certificates: [{secret: shop-example}]}
      resources: {connectionLimit: 500}
    - {port: 8080, protocol: HTTP, crossMesh: true}
    - {port: 5432, protocol: TCP, tags: {port: ledger}}
    - {port: 8443, protocol: TLS, hostname: ledger.example.com, tls: {mode: PASSTHROUGH}, tags: {port: ledger}}
---
type: MeshHTTPRoute
mesh: default
name: stock
spec:
  targetRef: {kind: MeshGateway, name: edge}
  to:
    - targetRef: {kind: Mesh}
      rules:
        - matches: [{path: {type: PathPrefix, value: /stock}}]
          default:
            filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /}}}]
            backendRefs: [{kind: MeshService, name: stock, port: 9000}]
---
type: MeshGatewayRoute
mesh: default
name: ledger
selectors: [{match: {kuma.io/service: edge, port: ledger}}]
conf:
  tcp:
    rules: [{backends: [{destination: {kuma.io/service: ledger}}]}]
