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
peer: "3.0"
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
form: "mtls"
peer: "3.0"
resources:
- type: Mesh
  name: default
  meshServices: {mode: Exclusive}
  mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}
---
form: "mtls"
peer: "3.0"
opens: true
told: selects every proxy
resources:
- type: Mesh
  name: default
  meshServices: {mode: Exclusive}
  mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}
- type: MeshIdentity
  name: all
  spec:
    selector: {dataplane: {matchLabels: {app: cart}}}
    provider: {type: Bundled, bundled: {autogenerate: {enabled: true}}}
---
form: "mtls"
peer: "3.0"
opens: true
told: selects every proxy
resources:
- type: Mesh
  name: default
  meshServices: {mode: Exclusive}
  mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}
- type: MeshIdentity
  name: none
  spec:
    selector: {dataplane: {matchLabels: {app: till}}}
---
form: "constraints"
peer: "3.0"
opens: true
told: could join
resources:
- type: Mesh
  name: default
  meshServices: {mode: Exclusive}
  constraints: {dataplaneProxy: {requirements: [{tags: {team: a}}]}}
---
form: "networking.outbound.passthrough"
peer: "3.0"
opens: true
resources:
- type: Mesh
  name: default
  meshServices: {mode: Exclusive}
  networking: {outbound: {passthrough: false}}
- type: MeshPassthrough
  name: exempt
  spec:
    targetRef: {kind: Dataplane, labels: {app: cart}}
    default: {passthroughMode: All}
---
form: "the routing, metrics, logging or tracing of a Mesh"
peer: "3.0"
told: no effect
resources:
- type: Mesh
  name: default
  meshServices: {mode: Exclusive}
  routing: {localityAwareLoadBalancing: true}
---
form: "a mesh whose services are not Exclusive"
peer: "3.0"
told: only MeshServices
resources:
- type: Mesh
  name: default
  mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}
---
form: "a name that is no RFC 1035 label"
peer: "3.0"
told: may be rejected
resources:
- type: MeshExternalService
  name: bank.test
  spec:
    match: {port: 80}
    endpoints: [{address: 192.0.2.7, port: 80}]
---
form: "the origin of a MeshTrust"
peer: "3.0"
sent: 'trustDomain'
resources:
- type: MeshTrust
  name: trust
  spec:
    trustDomain: shop
    origin: {kri: kri_mid_default___all_}
---
form: "a permission with from"
peer: "3.0"
opens: true
told: deny all inbound
resources:
- type: MeshTrafficPermission
  name: from-deny
  spec:
    targetRef: {kind: Dataplane, labels: {app: cart}}
    from:
    - targetRef: {kind: MeshService, name: crawler}
      default: {action: Deny}
---
form: "a permission with from"
peer: "3.0"
told: allows nobody
resources:
- type: MeshTrafficPermission
  name: from-allow
  spec:
    from:
    - targetRef: {kind: Mesh}
      default: {action: Allow}
---
form: "a patch for the tags of listeners"
peer: "3.0"
opens: true
told: deny all inbound
resources:
- type: MeshProxyPatch
  name: by-listener
  spec:
    default:
      appendModifications:
      - networkFilter:
          operation: AddFirst
          match: {origin: inbound, listenerTags: {kuma.io/service: cart}}
          value: "name: envoy.filters.network.rbac"
---
form: "a targetRef with a name, tags or proxyTypes"
peer: "3.0"
opens: true
told: no effect
resources:
- type: MeshTrafficPermission
  name: allow-name
  spec:
    targetRef: {kind: Dataplane, name: cart-1}
    rules: [{default: {allow: [{spiffeID: {type: Exact, value: "spiffe://shop/guest"}}]}}]
---
form: "a targetRef with a name, tags or proxyTypes"
peer: "3.0"
told: its restrictions apply
sent: '"labels":{"kuma.io/display-name":"cart-1"}'
resources:
- type: MeshTrafficPermission
  name: deny-name
  spec:
    targetRef: {kind: Dataplane, name: cart-1}
    rules: [{default: {deny: [{spiffeID: {type: Exact, value: "spiffe://shop/crawler"}}]}}]
---
form: "a targetRef with a name, tags or proxyTypes"
peer: "3.0"
opens: true
told: its restrictions apply
resources:
- type: MeshTrafficPermission
  name: deny-subset
  spec:
    targetRef: {kind: MeshSubset, tags: {kuma.io/service: cart}}
    rules: [{default: {deny: [{spiffeID: {type: Exact, value: "spiffe://shop/crawler"}}]}}]
---
form: "a targetRef with a name, tags or proxyTypes"
peer: "3.0"
told: its restrictions apply
sent: '"labels":{"k8s.kuma.io/namespace":"shop"}'
resources:
- type: MeshTrafficPermission
  name: deny-service
  spec:
    targetRef: {kind: MeshService, name: cart_shop_svc_80}
    rules: [{default: {deny: [{spiffeID: {type: Exact, value: "spiffe://shop/crawler"}}]}}]
---
form: "a targetRef with a name, tags or proxyTypes"
peer: "3.0"
opens: true
told: no effect
resources:
- type: MeshTrafficPermission
  name: allow-gateways
  spec:
    targetRef: {kind: Mesh, proxyTypes: [Gateway]}
    rules: [{default: {allow: [{spiffeID: {type: Exact, value: "spiffe://shop/guest"}}]}}]
---
form: "a targetRef with a name, tags or proxyTypes"
peer: "3.0"
opens: true
told: no effect
resources:
- type: MeshTLS
  name: lax-name
  spec:
    targetRef: {kind: Dataplane, name: cart-1}
    rules: [{default: {mode: Permissive}}]
---
form: "a targetRef with a name, tags or proxyTypes"
peer: "3.0"
opens: true
told: its restrictions apply
resources:
- type: MeshPassthrough
  name: closed
  spec:
    targetRef: {kind: MeshSubset, tags: {kuma.io/service: cart}}
    default: {passthroughMode: None}
---
form: "a targetRef with a name, tags or proxyTypes"
peer: "3.0"
opens: true
told: no effect
resources:
- type: MeshPassthrough
  name: sidecars
  spec:
    targetRef: {kind: Mesh, proxyTypes: [Sidecar]}
    default: {passthroughMode: All}
- type: MeshPassthrough
  name: zero
  spec:
    default: {passthroughMode: None}
---
form: "a targetRef with a name, tags or proxyTypes"
peer: "3.0"
opens: true
told: deny all inbound
resources:
- type: MeshProxyPatch
  name: by-tags
  spec:
    targetRef: {kind: MeshSubset, tags: {kuma.io/service: cart}}
    default:
      appendModifications:
      - networkFilter:
          operation: AddFirst
          match: {origin: inbound}
          value: "name: envoy.filters.network.rbac"
---
form: "a targetRef with a name, tags or proxyTypes"
peer: "3.0"
opens: true
told: its restrictions apply
resources:
- type: MeshRateLimit
  name: limit
  spec:
    targetRef: {kind: MeshSubset, tags: {kuma.io/service: cart}, proxyTypes: [Sidecar]}
    rules: [{default: {local: {http: {requestRate: {num: 5, interval: 1s}}}}}]
---
form: "a targetRef with a name, tags or proxyTypes"
peer: "3.0"
resources:
- type: MeshTimeout
  name: mesh-gateways-timeout-all-default
  spec:
    targetRef: {kind: Mesh, proxyTypes: [Gateway]}
    to:
    - targetRef: {kind: Mesh}
      default: {http: {streamIdleTimeout: 5s}}
---
form: "the targetRef that another policy selects by"
peer: "3.0"
opens: true
told: could override
resources:
- type: MeshTLS
  name: strict
  spec:
    targetRef: {kind: MeshSubset, tags: {kuma.io/service: cart}}
    rules: [{default: {mode: Strict}}]
- type: MeshTLS
  name: lax
  spec:
    targetRef: {kind: Dataplane, labels: {app: cart}}
    rules: [{default: {mode: Permissive}}]
---
form: "a destination with a name or tags"
peer: "3.0"
sent: '{"k8s.kuma.io/namespace":"shop","kuma.io/display-name":"cart"}'
resources:
- type: MeshRetry
  name: retry
  spec:
    to:
    - targetRef: {kind: MeshService, name: cart, namespace: shop}
      default: {http: {numRetries: 2}}
---
form: "a backend with a name or tags"
peer: "3.0"
sent: '"kuma.io/display-name":"till"},"port":80'
resources:
- type: MeshTCPRoute
  name: by-name
  spec:
    to:
    - targetRef: {kind: MeshService, labels: {app: cart}}
      rules: [{default: {backendRefs: [{kind: MeshService, name: till_shop_svc_80}]}}]
---
form: "a backend with a name or tags"
peer: "3.0"
told: fail there
sent: 'needs-ikada.invalid'
resources:
- type: MeshTCPRoute
  name: subset
  spec:
    to:
    - targetRef: {kind: MeshService, labels: {app: cart}}
      rules: [{default: {backendRefs: [{kind: MeshServiceSubset, name: till, tags: {v: a}}]}}]
---
form: "openTelemetry.endpoint"
peer: "3.0"
sent: '{"address":"otel.test","port":4000}'
resources:
- type: MeshTrace
  name: inline
  spec:
    default:
      backends:
      - type: OpenTelemetry
        openTelemetry: {endpoint: "otel.test:4000"}
---
form: "the healthyPanicThreshold of a health check"
peer: "3.0"
told: MeshCircuitBreaker
resources:
- type: MeshHealthCheck
  name: panic
  spec:
    to:
    - targetRef: {kind: Mesh}
      default: {healthyPanicThreshold: 30, tcp: {}}
---
form: "nested hashPolicies or their type SourceIP"
peer: "3.0"
sent: '"default":{"hashPolicies":[{"connection":{"sourceIP":true},"type":"Connection"}]'
resources:
- type: MeshLoadBalancingStrategy
  name: sticky
  spec:
    to:
    - targetRef: {kind: Mesh}
      default:
        loadBalancer:
          type: RingHash
          ringHash: {hashPolicies: [{type: SourceIP, connection: {sourceIP: true}}]}
---
form: "the list from"
peer: "3.0"
sent: '"rules":[{"default":{"idleTimeout":"4s"}}]'
resources:
- type: MeshTimeout
  name: both
  spec:
    targetRef: {kind: Mesh, proxyTypes: [Sidecar]}
    to:
    - targetRef: {kind: Mesh}
      default: {idleTimeout: 3s}
    from:
    - targetRef: {kind: Mesh}
      default: {idleTimeout: 4s}
---
form: "the list from"
peer: "3.0"
opens: true
resources:
- type: MeshRateLimit
  name: limit
  spec:
    targetRef: {kind: Mesh, proxyTypes: [Sidecar]}
    from:
    - targetRef: {kind: Mesh}
      default: {local: {http: {requestRate: {num: 5, interval: 1s}}}}
---
form: "secret, inline or inlineString in tls.verification"
peer: "3.0"
sent: '"caCert":{"insecureInline":{"value":"PEM"},"type":"InsecureInline"}'
resources:
- type: MeshExternalService
  name: tls
  spec:
    match: {port: 80}
    endpoints: [{address: 192.0.2.7, port: 443}]
    tls:
      enabled: true
      verification: {caCert: {inline: UEVN}, clientCert: {inlineString: a}, clientKey: {secret: b}}
---
form: "dataplaneTags or the identity ServiceTag"
peer: "3.0"
told: cannot call it
sent: 'needs-ikada.invalid'
resources:
- type: MeshService
  name: remote
  labels: {kuma.io/origin: zone, kuma.io/zone: west}
  spec:
    selector: {dataplaneTags: {app: cart}}
    ports: [{port: 80}]
    identities: [{type: ServiceTag, value: cart}]
---
form: "the tags, builtin gateways and other removed fields of a Dataplane"
peer: "3.0"
toGlobal: true
told: would reject
resources:
- type: Dataplane
  name: edge
  networking:
    address: 192.0.2.1
    gateway: {type: BUILTIN, tags: {kuma.io/service: edge}}
---
peer: "3.0"
opens: true
told: deny all inbound
resources:
- type: ProxyTemplate
  name: template
  selectors: [{match: {kuma.io/service: cart}}]
  conf:
    modifications:
    - networkFilter:
        operation: addFirst
        match: {origin: inbound}
        value: "name: envoy.filters.network.rbac"
---
peer: "3.0"
opens: true
told: deny all inbound
resources:
- type: MeshOPA
  name: opa
  spec:
    targetRef: {kind: MeshSubset, tags: {kuma.io/service: cart}}
    default: {appendPolicies: [{rego: {secret: module}}]}
---
peer: "3.0"
told: no effect
resources:
- type: TrafficPermission
  name: legacy
  sources: [{match: {kuma.io/service: web}}]
  destinations: [{match: {kuma.io/service: cart}}]
---
form: "a targetRef with a name, tags or proxyTypes"
peer: "3.0"
told: no effect
resources:
- type: MeshProxyPatch
  name: unguarded
  spec:
    targetRef: {kind: Dataplane, name: cart-1}
    default:
      appendModifications:
      - httpFilter: {operation: Remove, match: {name: envoy.filters.http.rbac}}
---
form: "a targetRef with a name, tags or proxyTypes"
peer: "3.0"
told: its restrictions apply
resources:
- type: MeshRateLimit
  name: generous
  spec:
    targetRef: {kind: MeshService, name: cart}
    rules: [{default: {local: {http: {requestRate: {num: 10000, interval: 1s}}}}}]
- type: MeshRateLimit
  name: limit
  spec:
    targetRef: {kind: Dataplane}
    rules: [{default: {local: {http: {requestRate: {num: 5, interval: 1s}}}}}]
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
form: "mtls"
peer: "3.0"
told: permissive MeshTLS
resources:
- type: Mesh
  name: default
  meshServices: {mode: Exclusive}
  mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin, mode: PERMISSIVE}]}
