# The label `note` names the upgrade notes that must report a resource. No other note may.
- {type: Mesh, name: m}
- type: AccessRole
  name: writer
  labels: {note: role-secrets}
  rules: [{names: [web], access: [UPDATE]}, {access: [VIEW_STATS]}]
- type: AccessRole
  name: viewer
  rules: [{names: [web], access: [VIEW_STATS]}, {mesh: m, access: [VIEW_STATS]}]
- {type: AccessRole, name: admin, rules: [{access: [CREATE, UPDATE, DELETE]}]}
- type: AccessRole
  name: names-secrets
  rules: [{mesh: m, access: [UPDATE]}, {mesh: m, types: [Secret], access: [UPDATE]}]
- type: MeshTrafficPermission
  mesh: m
  name: by-path
  labels: {note: path-slashes}
  spec: {rules: [{default: {allow: &open [{path: {type: PathPrefix, value: /open}}]}}]}
- type: MeshTrafficPermission
  mesh: m
  name: normalizes
  spec: {rules: [{default: {allow: *open, ambiguousSlashes: Normalize}}]}
- type: Mesh
  name: permissive
  labels: {note: calls-by-address, ikada.io/defaults: 0.5.0}
  mtls: &permissive {enabledBackend: ca, backends: [{name: ca, type: builtin, mode: PERMISSIVE}]}
- {type: Mesh, name: permissive-as-in-kuma, mtls: *permissive}
- type: MeshTLS
  mesh: permissive
  name: open
  labels: {note: calls-by-address}
  spec: {rules: [{default: {mode: Permissive}}]}
- {type: MeshTLS, mesh: permissive, name: closed, spec: {rules: [{default: {mode: Strict}}]}}
- type: Mesh
  name: legacy
  mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}
- type: ExternalService
  mesh: legacy
  name: unverified
  labels: {note: external-tls external-permissions}
  tags: {kuma.io/service: pay}
  networking: {address: "pay.test:443", tls: {enabled: true}}
- type: ExternalService
  mesh: legacy
  name: skips
  labels: {ikada.io/tls-verification: skip}
  tags: {kuma.io/service: mail}
  networking: {address: "mail.test:443", tls: {enabled: true}}
- type: TrafficPermission
  mesh: legacy
  name: only-shop
  sources: [{match: {kuma.io/service: shop}}]
  destinations: [{match: {kuma.io/service: pay}}]
- type: Dataplane
  mesh: legacy
  name: stranger
  networking:
    address: 192.0.2.9
    inbound: [{port: 80, tags: {kuma.io/service: stranger}}]
    outbound: [{port: 10001, tags: {kuma.io/service: pay}}]
- type: MeshGateway
  mesh: legacy
  name: between
  labels: {note: cross-mesh-permissions}
  selectors: [{match: {kuma.io/service: between}}]
  conf: {listeners: [{port: 8080, protocol: HTTP, crossMesh: true, hostname: between.mesh}]}
- type: ZoneInsight
  name: west
  labels: {note: kuma-3}
  subscriptions: [{version: {kumaCp: {version: 3.0.0}}}]
- type: ZoneInsight
  name: east
  subscriptions: [{version: {kumaCp: {version: 2.13.9}}}]
