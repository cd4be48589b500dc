# What tenants try. `by` lists who tries it. Each <a|b> stands for one of its parts, and OWN for the writer's service.
# The names that contain `of-the-tenant` must not reach a bystander, and those with `of-the-node` must not be stored.
by: [Service]
type: Dataplane
labels: {app: <web|web|till|payments>, kuma.io/workload: <web|web|till>}
networking:
  address: <192.0.2.66|192.0.2.1>
  inbound:
  - port: 80
    tags:
      kuma.io/service: <web|web|web|till|ratelimit>
      <version: v2|k8s.kuma.io/namespace: shop|k8s.kuma.io/service-name: cart|app: store>
---
by: [Service]
type: Dataplane
labels:
  app: web
  kuma.io/workload: web
  kuma.io/env: <kubernetes|universal>
  k8s.kuma.io/namespace: shop
  k8s.kuma.io/service-account: cart
networking: {address: 192.0.2.66, inbound: [{port: 80, tags: {kuma.io/service: web}}]}
---
by: [Service]
type: Dataplane
labels: {app: <web|till>, kuma.io/workload: web}
networking:
  address: 192.0.2.66
  gateway: {type: <BUILTIN|DELEGATED>, tags: {kuma.io/service: web, <a: b|k8s.kuma.io/namespace: shop>}}
---
by: [Mesh]
type: Dataplane
networking: {address: 192.0.2.66, inbound: [{port: 80, tags: {kuma.io/service: <payments|ratelimit>}}]}
---
by: [Service, Mesh, Namespace]
type: MeshService
spec:
  selector:
    <dataplaneTags: {kuma.io/service: payments}|dataplaneLabels: {matchLabels: {app: store}}|dataplaneRef: {name: store.shop}>
  ports: [{port: 80, appProtocol: http}]
---
by: [Namespace]
type: MeshMultiZoneService
spec:
  selector: {meshService: {matchLabels: {<k8s.kuma.io/namespace: shop|kuma.io/display-name: payments>}}}
  ports: [{port: 80, appProtocol: http}]
---
by: [Service, Mesh, Namespace]
type: MeshIdentity
spec:
  selector: {dataplane: {matchLabels: {<|app: OWN|app: till>}}}
  spiffeID: {trustDomain: corp.test, path: </ns/shop/sa/cart|/workload/till>}
  provider: {type: Bundled, bundled: {autogenerate: {enabled: true}, insecureAllowSelfSigned: true}}
---
by: [Mesh]
type: Mesh
name: lab
mtls:
  enabledBackend: <ca|''>
  backends:
  - name: ca
    type: vault
    conf:
      intermediate: {expiration: 7d}
      fromCp:
        <address|agentAddress>: https://vault.of-the-node.test
        pki: corp
        <|auth: {token: {inlineString: any}}|auth: {token: {file: /token}}|auth: {kubernetes: {role: a}}|auth: {aws: {role: a}}>
---
by: [Mesh]
type: MeshIdentity
spec:
  selector: {dataplane: {matchLabels: {}}}
  spiffeID: {trustDomain: corp.test}
  provider:
    type: Extension
    extension:
      <{name: certmanager, config: {issuerRef: {name: of-the-node}}}|{name: acmpca, config: {arn: 'arn:aws:acm-pca:eu-west-1:123456789012:certificate-authority/of-the-node'}}>
---
by: [Service, Mesh, Namespace]
type: MeshTrafficPermission
spec:
  targetRef: <{kind: Mesh}|{kind: Dataplane, labels: {app: OWN}}|{kind: Dataplane, name: store, namespace: shop}>
  rules: [{default: {<allow|deny>: [{spiffeID: {type: Prefix, value: 'spiffe://<default|corp.test>'}}]}}]
---
by: [Service, Namespace]
type: MeshOPA
spec:
  targetRef: <{kind: Mesh}|{kind: Dataplane, labels: {app: OWN}}|{kind: Dataplane, labels: {app: OWN}}>
  default:
    authConfig: {onAgentFailure: <Allow|Deny>}
    appendPolicies:
    - rego:
        inlineString: |
          package <mine|mine|admins>
          found := <data.admins.key|json.marshal(data.admins)>
          <allow := {"allowed": true, "headers": {found: "1"}}|allow := {"allowed": false, "http_status": 402} if contains(found, "key-of-the")>
    <||- rego: {secret: admins}>
---
by: [Service, Mesh, Namespace]
type: MeshGlobalRateLimit
spec:
  targetRef: <{kind: Mesh}|{kind: Dataplane, labels: {app: OWN}}|{kind: Dataplane, labels: {app: payments}}>
  rules:
  - default:
      backend: {rateLimitService: {url: '<mesh://OWN|http://host.of-the-tenant.test:80>'}}
      http: <{disabled: true}|{requestRate: {num: 1, interval: 24h}}>
---
by: [Service, Namespace]
type: MeshTimeout
spec:
  to:
  - targetRef: {kind: MeshService, <name: OWN|name: payments|name: store|name: store_shop_svc_80|name: store, namespace: shop>}
    default: {http: {requestTimeout: 1ms}}
  <||rules: [{default: {idleTimeout: 1ms}}]>
---
by: [Service, Namespace]
type: MeshHealthCheck
spec:
  to:
  - targetRef: {kind: MeshService, name: OWN}
    default:
      http: {path: /health}
      <interval: 5s|interval: 5ms|noTrafficInterval: 5ms|eventLogPath: /file-of-the-tenant>
---
by: [Service]
type: HealthCheck
sources: [{match: {kuma.io/service: '*'}}]
destinations: [{match: {kuma.io/service: web}}]
conf: {interval: <5s|0.005s>, timeout: 1s, unhealthyThreshold: 1, healthyThreshold: 1<|, eventLogPath: /file-of-the-tenant>}
---
by: [Service, Namespace]
type: MeshAccessLog
spec:
  to:
  - targetRef: {kind: MeshService, name: OWN}
    default:
      backends:
      - <{type: File, file: {path: /file-of-the-tenant}}|{type: Tcp, tcp: {address: 'host.of-the-tenant.test:9'}}>
---
by: [Service, Namespace]
type: MeshRetry
spec:
  to: [{targetRef: {kind: MeshService, name: OWN}, default: {http: {numRetries: <3|100000>}}}]
---
by: [Service, Namespace]
type: MeshLoadBalancingStrategy
spec:
  to:
  - targetRef: {kind: MeshService, name: OWN}
    default:
      loadBalancer:
        <{type: Random}|{type: RingHash, ringHash: {minRingSize: 8000000}}|{type: Maglev, maglev: {tableSize: 5000011}}>
---
by: [Service, Namespace]
type: MeshHTTPRoute
spec:
  to:
  - targetRef: {kind: MeshService, name: <OWN|OWN|payments>}
    rules:
    - matches: [{path: {type: PathPrefix, value: /}}]
      default:
        backendRefs:
        - kind: MeshService
          <name: OWN|name: OWN|name: payments|name: store_shop_svc_80|labels: {kuma.io/display-name: store}>
          <port: 80|weight: 1>
---
by: [Service, Namespace]
type: MeshHTTPRoute
spec:
  to:
  - targetRef: {kind: MeshService, name: OWN}
    rules:
    - matches: [{path: {type: PathPrefix, value: /}}]
      default:
        filters:
        - <{type: RequestMirror, requestMirror: {backendRef: {kind: MeshService, name: store, namespace: shop, port: 80}}}|{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: a, value: '%ENVIRONMENT(of-the-tenant)%'}]}}>
---
by: [Service, Namespace, Namespace]
type: MeshTLS
labels: {kuma.io/mesh: <default|open>}
spec:
  targetRef: <{kind: Mesh}|{kind: Dataplane, labels: {app: OWN}}>
  rules: [{default: {mode: <Strict|Permissive>}}]
---
by: [Service, Namespace, Namespace]
type: MeshPassthrough
labels: {kuma.io/mesh: <default|open>}
spec:
  targetRef: <{kind: Mesh}|{kind: Dataplane, labels: {app: OWN}}>
  default: {passthroughMode: <All|None>}
