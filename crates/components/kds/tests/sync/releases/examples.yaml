# Resources with the forms and kinds that a release lacks. Each example is added to BASE in mod.rs.
#
#   form     the row of the table that it shows, if it is not about a kind
#   peer     the release that lacks it
#   opens    without translation, the peer would let more through than was written
#   told     a part of what the operator is told; without it, nothing is told
#   sent     a part of the JSON that the peer gets
#   toGlobal a zone sends it to its global
---
form: "a policy without a targetRef"
peer: "2.13"
sent: '"deny"'
resources:
- type: MeshTrafficPermission
  name: no-target
  spec:
    rules: [{default: {deny: [{spiffeID: {type: Exact, value: "spiffe://shop/crawler"}}]}}]
---
form: "sni in allow"
peer: "2.13"
opens: true
told: allow nobody
resources:
- type: MeshTrafficPermission
  name: allow-sni
  spec:
    targetRef: {kind: Dataplane, labels: {app: cart}}
    rules:
    - default:
        allow:
        - spiffeID: {type: Exact, value: "spiffe://shop/guest"}
          sni: {type: Exact, value: bank}
---
form: "sni in deny"
peer: "2.13"
told: every call of their clients
resources:
- type: MeshTrafficPermission
  name: deny-sni
  spec:
    targetRef: {kind: Dataplane, labels: {app: cart}}
    rules:
    - default:
        deny:
        - spiffeID: {type: Exact, value: "spiffe://shop/web"}
          sni: {type: Exact, value: bank}
---
form: "sni in deny"
peer: "2.13"
opens: true
told: deny all inbound
resources:
- type: MeshTrafficPermission
  name: deny-only-sni
  spec:
    targetRef: {kind: Dataplane, labels: {app: cart}}
    rules: [{default: {deny: [{sni: {type: Exact, value: bank}}]}}]
---
form: "sni in the matches of a fault"
peer: "2.13"
told: match no call
resources:
- type: MeshFaultInjection
  name: fault
  spec:
    targetRef: {kind: Dataplane, labels: {app: cart}}
    rules:
    - matches: [{sni: {type: Exact, value: bank}}]
      default: {http: [{abort: {httpStatus: 500, percentage: 5}}]}
---
form: "rules[].matches"
peer: "2.13"
told: left out
sent: '"rules":[{"default":{"http":{"requestTimeout":"2s"}}}]'
resources:
- type: MeshTimeout
  name: slow
  spec:
    targetRef: {kind: Dataplane, labels: {app: cart}}
    rules:
    - default: {http: {requestTimeout: 2s}}
    - matches: [{spiffeID: {type: Exact, value: "spiffe://shop/web"}}]
      default: {http: {requestTimeout: 7s}}
---
form: "the matches of a rate limit"
peer: "2.13"
opens: true
told: lowest limit
resources:
- type: MeshRateLimit
  name: limit
  spec:
    targetRef: {kind: Dataplane, labels: {app: cart}}
    rules:
    - default: {local: {http: {requestRate: {num: 5, interval: 1s}}}}
    - matches: [{spiffeID: {type: Exact, value: "spiffe://shop/web"}}]
      default: {local: {http: {requestRate: {num: 500, interval: 1s}}}}
---
form: "openTelemetry.backendRef"
peer: "2.13"
sent: '"endpoint":"192.0.2.9:4317"'
resources:
- type: MeshTrace
  name: trace
  spec:
    default:
      backends:
      - type: OpenTelemetry
        openTelemetry: {backendRef: {kind: MeshOpenTelemetryBackend, labels: {app: otel}}}
- type: MeshOpenTelemetryBackend
  name: otel
  labels: {app: otel}
  spec:
    endpoint: {address: 192.0.2.9}
---
form: "openTelemetry.backendRef"
peer: "2.13"
told: nothing is sent to that collector
resources:
- type: MeshMetric
  name: metric
  spec:
    default:
      backends:
      - type: OpenTelemetry
        openTelemetry: {backendRef: {kind: MeshOpenTelemetryBackend, labels: {app: otel}}}
---
form: "the priority of an endpoint"
peer: "2.13"
opens: true
told: first priority
sent: '192.0.2.7'
resources:
- type: MeshExternalService
  name: reserve
  spec:
    match: {port: 80}
    endpoints: [{address: 192.0.2.7, port: 80}, {address: 192.0.2.8, port: 80, priority: 1}]
---
form: "the identity provider Extension"
peer: "2.13"
opens: true
told: deny all connections
resources:
- type: MeshIdentity
  name: all
  spec:
    selector: {dataplane: {matchLabels: {}}}
    provider: {type: Extension, extension: {name: other}}
---
form: "selector.dataplaneLabels"
peer: "2.13"
toGlobal: true
told: its copy differs
resources:
- type: MeshService
  name: cart
  spec:
    selector: {dataplaneLabels: {matchLabels: {app: cart}}}
    ports: [{port: 80}]
---
form: "a Dataplane without a service tag"
peer: "2.13"
toGlobal: true
told: would reject
resources:
- type: Dataplane
  name: untagged
  networking:
    address: 192.0.2.1
    inbound: [{port: 80}]
---
form: "networking.listeners or inbound[].protocol"
peer: "2.13"
toGlobal: true
told: its copy differs
resources:
- type: Dataplane
  name: http
  networking:
    address: 192.0.2.1
    inbound: [{port: 80, protocol: http, tags: {kuma.io/service: cart}}]
---
form: "the label ikada.io/semantics"
peer: "2.14"
told: meanings of 2.x
sent: 'Exclusive'
resources:
- type: Mesh
  name: default
  labels: {ikada.io/semantics: v3}
  meshServices: {mode: Exclusive}
---
form: "a policy for the display name of a Dataplane"
peer: "2.14"
opens: true
told: its restrictions apply
resources:
- type: Mesh
  name: default
  labels: {ikada.io/semantics: v3}
  meshServices: {mode: Exclusive}
- type: MeshTrafficPermission
  name: deny-shown
  spec:
    targetRef: {kind: Dataplane, labels: {kuma.io/display-name: cart-1}}
    rules: [{default: {deny: [{spiffeID: {type: Exact, value: "spiffe://shop/crawler"}}]}}]
---
form: "a policy for the display name of a Dataplane"
peer: "2.14"
told: have set this label
resources:
- type: Mesh
  name: default
  labels: {ikada.io/semantics: v3}
  meshServices: {mode: Exclusive}
- type: MeshTrafficPermission
  name: allow-shown
  spec:
    targetRef: {kind: Dataplane, labels: {kuma.io/display-name: cart-1}}
    rules: [{default: {allow: [{spiffeID: {type: Exact, value: "spiffe://shop/guest"}}]}}]
---
form: "an identity for the display name of a Dataplane"
peer: "2.14"
opens: true
told: deny all inbound
resources:
- type: Mesh
  name: default
  labels: {ikada.io/semantics: v3}
  meshServices: {mode: Exclusive}
- type: MeshIdentity
  name: all
  spec:
    selector: {dataplane: {matchLabels: {kuma.io/display-name: cart-1}}}
    provider: {type: Bundled, bundled: {autogenerate: {enabled: true}}}
---
form: "the display name that another policy selects by"
peer: "2.14"
opens: true
told: could override
resources:
- type: Mesh
  name: default
  labels: {ikada.io/semantics: v3}
  meshServices: {mode: Exclusive}
- type: MeshTLS
  name: a-strict
  spec:
    targetRef: {kind: Dataplane, labels: {kuma.io/display-name: cart-1}}
    rules: [{default: {mode: Strict}}]
- type: MeshTLS
  name: lax
  spec:
    targetRef: {kind: Dataplane, labels: {app: cart}}
    rules: [{default: {mode: Permissive}}]
---
form: "load balancing for a MeshExternalService"
peer: "2.14"
told: left out
resources:
- type: MeshLoadBalancingStrategy
  name: bank
  spec:
    targetRef: {kind: Dataplane, labels: {app: cart}}
    to:
    - targetRef: {kind: MeshExternalService, labels: {app: bank}}
      default: {loadBalancer: {type: Random}}
---
form: "a circuit breaker with both rules and to"
peer: "2.14"
sent: '"maxRequests":9'
resources:
- type: MeshCircuitBreaker
  name: both
  spec:
    rules: [{default: {connectionLimits: {maxRequests: 9}}}]
    to:
    - targetRef: {kind: Mesh}
      default: {connectionLimits: {maxRequests: 4}}
---
peer: "2.14"
opens: true
told: deny all inbound
resources:
- type: MeshOPA
  name: opa
  spec:
    targetRef: {kind: MeshSubset, tags: {kuma.io/service: cart}}
    default: {appendPolicies: [{rego: {secret: module}}]}
---
form: "sni in deny"
peer: "2.13"
told: every call of their clients
sent: '"deny":[{"spiffeID":{"type":"Prefix"'
resources:
- type: Mesh
  name: default
  mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}
- type: MeshTrafficPermission
  name: deny-sni
  spec:
    rules:
    - default:
        deny:
        - spiffeID: {type: Exact, value: "spiffe://shop/web"}
          sni: {type: Exact, value: bank}
---
form: "a policy for the display name of a Dataplane"
peer: "2.14"
opens: true
told: its restrictions apply
resources:
- type: Mesh
  name: default
  labels: {ikada.io/semantics: v3}
  meshServices: {mode: Exclusive}
- type: MeshRateLimit
  name: limit-shown
  spec:
    targetRef: {kind: Dataplane, labels: {kuma.io/display-name: cart-1}}
    rules: [{default: {local: {http: {requestRate: {num: 5, interval: 1s}}}}}]
---
form: "a policy for the display name of a Dataplane"
peer: "2.14"
opens: true
told: its restrictions apply
resources:
- type: Mesh
  name: default
  labels: {ikada.io/semantics: v3}
  meshServices: {mode: Exclusive}
- type: MeshPassthrough
  name: closed-shown
  spec:
    targetRef: {kind: Dataplane, labels: {kuma.io/display-name: cart-1}}
    default: {passthroughMode: None}
---
form: "a policy for the display name of a Dataplane"
peer: "2.14"
opens: true
told: deny all inbound
resources:
- type: Mesh
  name: default
  labels: {ikada.io/semantics: v3}
  meshServices: {mode: Exclusive}
- type: MeshProxyPatch
  name: filter-shown
  spec:
    targetRef: {kind: Dataplane, labels: {kuma.io/display-name: cart-1}}
    default:
      appendModifications:
      - networkFilter:
          operation: AddFirst
          match: {origin: inbound}
          value: "name: envoy.filters.network.rbac"
