# Resources for the tests that call every endpoint. They use the name `web` in their paths. `hunter2` stands for a secret.
type: Mesh
name: default
meshServices: {mode: Exclusive}
mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}
---
type: Secret
mesh: default
name: web
data: aHVudGVyMg==
---
type: GlobalSecret
name: web
data: aHVudGVyMg==
---
# It comes before the Dataplane, or the control plane would generate it.
type: MeshService
mesh: default
name: web
spec:
  selector: {dataplaneTags: {kuma.io/service: web}}
  ports: [{port: 80, targetPort: 80, appProtocol: http}]
---
type: Dataplane
mesh: default
name: web
labels: {app: web}
networking:
  address: 192.0.2.1
  inbound: [{port: 80, tags: {kuma.io/service: web, kuma.io/protocol: http}}]
---
type: ZoneIngress
name: web
networking: {address: 192.0.2.2, port: 10001, advertisedAddress: 192.0.2.2, advertisedPort: 10001}
---
type: ZoneEgress
name: web
networking: {address: 192.0.2.3, port: 10002}
---
type: MeshGateway
mesh: default
name: web
selectors: [{match: {kuma.io/service: edge}}]
conf:
  listeners: [{port: 8080, protocol: HTTP, tags: {listener: http}}]
---
type: MeshHTTPRoute
mesh: default
name: web
spec:
  to:
  - targetRef: {kind: MeshService, name: web}
    rules: [{matches: [{path: {type: PathPrefix, value: /api}}], default: {backendRefs: [{kind: MeshService, name: web, port: 80}]}}]
---
type: MeshTimeout
mesh: default
name: web
spec:
  to: [{targetRef: {kind: Mesh}, default: {connectionTimeout: 3s}}]
---
type: MeshTrafficPermission
mesh: default
name: web
spec:
  from: [{targetRef: {kind: Mesh}, default: {action: Allow}}]
---
type: MeshProxyPatch
mesh: default
name: web
spec:
  default:
    appendModifications:
    - cluster:
        operation: Add
        value: |
          name: backend
          connectTimeout: 1s
          transportSocket:
            name: envoy.transport_sockets.tls
            typedConfig:
              "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
              commonTlsContext:
                tlsCertificates: [{certificateChain: {inlineString: public}, privateKey: {inlineString: hunter2}}]
---
type: Timeout
mesh: default
name: web
sources: [{match: {kuma.io/service: "*"}}]
destinations: [{match: {kuma.io/service: web}}]
conf: {connectTimeout: 7s}
---
type: Dataplane
mesh: default
name: edge
networking:
  address: 192.0.2.4
  gateway: {type: BUILTIN, tags: {kuma.io/service: edge}}
---
type: MeshGatewayRoute
mesh: default
name: web
selectors: [{match: {kuma.io/service: edge}}]
conf:
  http:
    rules: [{matches: [{path: {match: PREFIX, value: /}}], backends: [{destination: {kuma.io/service: web}}]}]
