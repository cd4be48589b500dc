# The label `note` names the upgrade notes that must report a resource. No other note may.
- {type: Mesh, name: m}
- type: Mesh
  name: vault
  labels: {note: privileged-resources ca-trials egress-retries}
  mtls:
    enabledBackend: v
    backends:
    - {name: v, type: vault, conf: {fromCp: {agentAddress: "http://127.0.0.1:1", pki: p, role: r}}}
- {type: ZoneEgress, name: egress, labels: {kuma.io/env: kubernetes}}
- type: MeshIdentity
  mesh: m
  name: by-app
  labels: {note: identity-labels}
  spec:
    selector: {dataplane: {matchLabels: {}}}
    spiffeID: {path: '/app/{{ label "app" }}'}
    provider: {type: Bundled, bundled: {autogenerate: {enabled: true}}}
- type: MeshIdentity
  mesh: m
  name: by-namespace
  labels: {kuma.io/env: kubernetes}
  spec:
    selector: {dataplane: {matchLabels: {}}}
    spiffeID: {path: '/ns/{{ .Namespace }}/app/{{ label "app" }}'}
    provider: {type: Bundled, bundled: {autogenerate: {enabled: true}}}
- {type: MeshRetry, mesh: m, name: retry, spec: {}}
- type: Dataplane
  mesh: m
  name: pod
  labels: {app: web, kuma.io/env: kubernetes, k8s.kuma.io/namespace: shop}
  networking: &web {address: 192.0.2.1, inbound: [{port: 80, tags: {kuma.io/service: web}}]}
- {type: Dataplane, mesh: m, name: own-name, labels: {app: web}, networking: *web}
- {type: Dataplane, mesh: m, name: vm, labels: {app: db, note: identity-labels}, networking: *web}
- type: Dataplane
  mesh: m
  name: hidden
  labels: {kuma.io/kds-sync: disabled, note: reserved-labels}
  networking: *web
- type: MeshService
  mesh: m
  name: foreign
  labels: {k8s.kuma.io/namespace: other, note: producer-limits}
  spec: {selector: {dataplaneTags: {kuma.io/service: web}}}
- type: MeshRetry
  mesh: m
  name: producer
  labels: {k8s.kuma.io/namespace: shop, kuma.io/policy-role: producer, note: producer-limits}
  spec: {to: [{targetRef: {kind: MeshService, name: web}, default: {http: {numRetries: 99}}}]}
- type: MeshTrafficPermission
  mesh: m
  name: by-tag
  labels: {note: permissions-by-tags}
  spec: {from: [{targetRef: {kind: MeshSubset, tags: {app: client}}, default: {action: Allow}}]}
- type: MeshTrafficPermission
  mesh: m
  name: deny-post
  labels: {note: method-case}
  spec: {rules: [{default: {deny: [{method: POST}]}}]}
- type: MeshTrafficPermission
  mesh: m
  name: allow-get
  spec: {rules: [{default: {allow: [{method: GET}]}}]}
- type: ZoneInsight
  name: old
  labels: {note: kuma-zones}
  subscriptions: [{version: {kumaCp: {version: 2.13.2}}}]
- {type: ZoneInsight, name: current, subscriptions: [{version: {kumaCp: {version: 2.14.3}}}]}
- type: DataplaneInsight
  mesh: m
  name: vm
  labels: {note: kuma-dp-drain}
  subscriptions: [{version: {kumaDp: {version: 2.13.2}}}]
- type: DataplaneInsight
  mesh: m
  name: pod
  labels: {note: kuma-development-builds}
  subscriptions: [{version: {kumaDp: {version: 0.0.0-preview.vabc}}}]
- {type: Secret, mesh: m, name: not-rego, data: cGFja2FnZSBhCmFsbG93IGlmIGNvdW50KDUp}
- type: MeshOPA
  mesh: m
  name: in-secret
  labels: {note: rego-rejected}
  spec: {default: {appendPolicies: [{rego: {secret: not-rego}}]}}
- type: MeshOPA
  mesh: m
  name: wide
  labels: {note: rego-negation rego-shared-modules rego-builtins rego-input}
  spec:
    default:
      appendPolicies:
      - rego:
          inlineString: |
            package wide
            allow if not input.source_principal in data.narrow.banned
            allow if glob.match("/a/*", [], input.attributes.request.http.path)
            allow if input.attributes.request.http.size == "0"
- type: MeshOPA
  mesh: m
  name: narrow
  spec:
    targetRef: {kind: Dataplane, labels: {app: web}}
    default:
      appendPolicies: [{rego: {inlineString: "package narrow\nallow if data.wide.is_open"}}]
- type: MeshGateway
  mesh: m
  name: edge
  labels: {note: unverified-principal}
  conf: {listeners: [{port: 443, protocol: HTTPS, tls: {mode: TERMINATE,
    frontendValidation: {mode: ALLOW_INSECURE_FALLBACK}}}]}
- type: MeshGlobalRateLimit
  mesh: m
  name: one-host
  labels: {note: rate-limit-hosts}
  spec: {targetRef: {kind: MeshGateway, name: edge, tags: {host: a}}}
- type: AccessRole
  name: viewer
  labels: {note: role-limits}
  rules: [{types: [Dataplane], access: [VIEW_STATS]}]
- type: AccessRole
  name: writer
  labels: {note: role-secrets}
  rules: [{names: [web], access: [UPDATE]}, {access: [VIEW_STATS]}]
- type: AccessRole
  name: still-unlimited
  labels: {note: role-secrets}
  rules: [{names: [web], access: [UPDATE, VIEW_STATS]}, {access: [VIEW_STATS]}]
- type: AccessRole
  name: unlimited-in-one-mesh
  labels: {note: role-limits}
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
  name: legacy
  labels: {note: egress-retries}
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
