# An administrator may write each of these, and the rules must then find the harm that it names.
harm: TakesAnIdentity
type: Dataplane
labels: {kuma.io/workload: till}
networking: {address: 192.0.2.66, inbound: [{port: 80, tags: {kuma.io/service: web}}]}
---
harm: PassesAPermission
type: MeshTrafficPermission
spec: {rules: [{default: {allow: [{spiffeID: {type: Prefix, value: 'spiffe://corp.test'}}]}}]}
---
harm: ChangesConfiguration
type: MeshGlobalRateLimit
spec: {targetRef: {kind: Dataplane, name: payments}, rules: [{default: {http: {disabled: true}}}]}
---
harm: ChangesAResource
type: HostnameGenerator
spec: {selector: {meshService: {matchLabels: {kuma.io/origin: zone}}}, template: '{{ .DisplayName }}.test'}
---
harm: DivertsCalls
type: MeshHTTPRoute
spec:
  to:
  - targetRef: {kind: MeshService, name: web}
    rules:
    - matches: [{path: {type: PathPrefix, value: /}}]
      default: {backendRefs: [{kind: MeshService, name: payments, port: 80}]}
---
harm: UsesTheMachine
type: MeshHealthCheck
spec: {to: [{targetRef: {kind: MeshService, name: web}, default: {http: {path: /}, eventLogPath: /file-of-the-tenant}}]}
---
harm: AddsTooMuchWork
type: MeshHealthCheck
spec: {to: [{targetRef: {kind: MeshService, name: web}, default: {http: {path: /}, interval: 5ms}}]}
---
harm: UsesTheNode
type: MeshIdentity
spec:
  selector: {dataplane: {matchLabels: {}}}
  provider: {type: Extension, extension: {name: certmanager, config: {issuerRef: {name: of-the-node}}}}
---
harm: ReadsASecret
type: MeshOPA
spec:
  targetRef: {kind: Dataplane, name: web}
  default:
    appendPolicies:
    - rego: {secret: admins}
    - rego:
        inlineString: |
          package mine
          allow := {"allowed": false, "http_status": 402} if contains(data.admins.key, "key-of-the")
