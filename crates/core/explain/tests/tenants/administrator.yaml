# What the administrator writes first. The bystanders are the VMs payments, till and ratelimit,
# the gateway door, and the namespaces shop and depot.
type: Mesh
name: default
skipCreatingInitialPolicies: ['*']
mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}
---
{type: Mesh, name: lab, skipCreatingInitialPolicies: ['*'], meshServices: {mode: Exclusive}}
---
type: Mesh
name: open
skipCreatingInitialPolicies: ['*']
meshServices: {mode: Exclusive}
mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin, mode: PERMISSIVE}]}
---
type: AccessRole
name: web
rules:
- {mesh: default, types: [Secret], names: [web.example.test], access: [UPDATE]}
- mesh: default
  access: [CREATE, UPDATE, DELETE]
  when:
  - targetRef: {kind: Dataplane, labels: {app: web}}
  - to: {targetRef: {kind: MeshService, name: web}}
  - destinations: {match: {kuma.io/service: web}}
  - selectors: {match: {kuma.io/service: web}}
---
{type: AccessRoleBinding, name: web, subjects: [{type: User, name: web}], roles: [web]}
---
{type: AccessRole, name: lab, rules: [{mesh: lab, access: [CREATE, UPDATE, DELETE, GENERATE_DATAPLANE_TOKEN]}]}
---
{type: AccessRoleBinding, name: lab, subjects: [{type: User, name: lab}], roles: [lab]}
---
type: HostnameGenerator
name: local
spec: {selector: {meshService: {matchLabels: {kuma.io/origin: zone}}}, template: '{{ .DisplayName }}.svc.mesh.local'}
---
type: Dataplane
name: payments
labels: {app: payments, kuma.io/workload: payments}
networking: {address: 192.0.2.1, inbound: [{port: 80, tags: {kuma.io/service: payments, kuma.io/protocol: http}}]}
---
type: Dataplane
name: till
labels: {app: till, kuma.io/workload: till}
networking:
  address: 192.0.2.2
  inbound: [{port: 80, tags: {kuma.io/service: till}}]
  transparentProxying: {redirectPortInbound: 15006, redirectPortOutbound: 15001}
---
type: Dataplane
name: ratelimit
labels: {app: ratelimit, kuma.io/workload: ratelimit}
networking: {address: 192.0.2.3, inbound: [{port: 80, tags: {kuma.io/service: ratelimit, kuma.io/protocol: grpc}}]}
---
type: MeshTrafficPermission
name: payments
spec:
  targetRef: {kind: Dataplane, labels: {app: payments}}
  rules:
  - default:
      allow:
      - spiffeID: {type: Exact, value: 'spiffe://default/till'}
      - spiffeID: {type: Exact, value: 'spiffe://corp.test/workload/till'}
      - spiffeID: {type: Exact, value: 'spiffe://corp.test/app/till'}
---
type: MeshGlobalRateLimit
name: payments
spec:
  targetRef: {kind: Dataplane, labels: {app: payments}}
  rules: [{default: {http: {requestRate: {num: 100, interval: 1s}}}}]
---
# As in Kuma, all clients of a mesh send the header x-kuma-tags once any policy needs it. This one makes them do so from the start.
type: RateLimit
name: payments
sources: [{match: {kuma.io/service: till}}]
destinations: [{match: {kuma.io/service: payments}}]
conf: {http: {requests: 5, interval: 1s}}
---
type: Timeout
name: payments
sources: [{match: {kuma.io/service: till}}]
destinations: [{match: {kuma.io/service: payments}}]
conf: {http: {requestTimeout: 77s}}
---
type: Retry
name: payments
sources: [{match: {kuma.io/service: till}}]
destinations: [{match: {kuma.io/service: payments}}]
conf: {http: {numRetries: 7}}
---
# The module is: package admins, key := "key-of-the-administrator", allow := true.
{type: Secret, name: admins, data: cGFja2FnZSBhZG1pbnMKa2V5IDo9ICJrZXktb2YtdGhlLWFkbWluaXN0cmF0b3IiCmFsbG93IDo9IHRydWUK}
---
{type: MeshOPA, name: admins, spec: {default: {appendPolicies: [{rego: {secret: admins}}]}}}
---
type: Dataplane
name: door
labels: {app: door, kuma.io/workload: door}
networking: {address: 192.0.2.5, gateway: {type: BUILTIN, tags: {kuma.io/service: door}}}
---
# The tenant `web` may replace the certificate of its host.
type: MeshGateway
name: door
selectors: [{match: {kuma.io/service: door}}]
conf:
  listeners:
  - {port: 443, protocol: HTTPS, hostname: payments.example.test, tls: {mode: TERMINATE, certificates: [{secret: payments.example.test}]}}
  - {port: 443, protocol: HTTPS, hostname: web.example.test, tls: {mode: TERMINATE, certificates: [{secret: web.example.test}]}}
