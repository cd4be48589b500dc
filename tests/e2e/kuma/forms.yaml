# The test removes `effects`. Each of its words must be in the changes that the write causes in proxies.
type: Mesh
name: default
labels: {ikada.io/semantics: v3}
---
type: MeshIdentity
mesh: default
name: all
spec:
  selector: {dataplane: {matchLabels: {}}}
  provider: {type: Bundled, bundled: {autogenerate: {enabled: true}}}
---
type: Dataplane
mesh: default
name: ledger-1
labels: {kuma.io/workload: ledger}
networking:
  address: 127.0.0.2
  inbound: [{name: api, port: 8080, protocol: http}]
  transparentProxying: {redirectPortInbound: 15006, redirectPortOutbound: 15001}
effects: kri_mid_default ledger__default_msvc_8080
---
type: Dataplane
mesh: default
name: exit
labels: {kuma.io/workload: exit}
networking:
  address: 127.0.0.3
  listeners: [{type: ZoneEgress, address: 127.0.0.3, port: 10002}]
---
type: MeshService
mesh: default
name: archive
spec:
  selector: {dataplaneLabels: {matchLabels: {kuma.io/display-name: ledger-1}}}
  ports: [{name: api, port: 80, targetPort: 8080, appProtocol: http}]
---
type: MeshExternalService
mesh: default
name: mail
spec:
  match: {port: 25}
  endpoints: [{address: 127.0.0.4, port: 25}]
---
type: Dataplane
mesh: default
name: batch
labels: {kuma.io/workload: batch}
networking:
  address: 127.0.0.5
  outbound:
    - port: 9000
      backendRef: {kind: MeshService, labels: {kuma.io/display-name: archive}, port: 80}
effects: outbound:127.0.0.1:9000
---
type: MeshHTTPRoute
mesh: default
name: old-books
spec:
  to:
    - targetRef: {kind: MeshService, labels: {kuma.io/display-name: ledger}}
      rules:
        - matches: [{path: {type: PathPrefix, value: /old}}]
          default:
            backendRefs: [{kind: MeshService, labels: {kuma.io/display-name: archive}, sectionName: api}]
effects: /old archive__default_msvc_80
---
type: MeshTimeout
mesh: default
name: old-books
spec:
  to:
    - targetRef: {kind: MeshHTTPRoute, labels: {kuma.io/display-name: old-books}}
      default: {http: {requestTimeout: 41s}}
effects: 41s
---
type: MeshCircuitBreaker
mesh: default
name: in-and-out
spec:
  targetRef: {kind: Dataplane, labels: {kuma.io/display-name: ledger-1}}
  rules: [{default: {connectionLimits: {maxConnections: 4711}}}]
  to: [{targetRef: {kind: Mesh}, default: {connectionLimits: {maxConnections: 4712}}}]
effects: 4711 4712
---
type: MeshLoadBalancingStrategy
mesh: default
name: mail
spec:
  targetRef: {kind: Dataplane, labels: {kuma.io/workload: ledger}}
  to:
    - targetRef: {kind: MeshExternalService, labels: {kuma.io/display-name: mail}}
      default: {loadBalancer: {type: LeastRequest}}
effects: LEAST_REQUEST
---
type: MeshOpenTelemetryBackend
mesh: default
name: spans
spec: {endpoint: {address: 127.0.0.6, port: 4317}}
---
type: MeshTrace
mesh: default
name: all
spec:
  default:
    backends:
      - type: OpenTelemetry
        openTelemetry: {backendRef: {kind: MeshOpenTelemetryBackend, labels: {kuma.io/display-name: spans}}}
effects: meshtrace:opentelemetry
