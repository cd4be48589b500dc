# The zone "east" as it is stored. The sidecar "shop" calls "stock" over HTTP, "ledger" over TCP, and an external service through the egress.
type: Mesh
name: default
meshServices: {mode: Exclusive}
routing: {zoneEgress: true}
mtls:
  enabledBackend: ca
  backends: [{name: ca, type: builtin}]
---
type: Dataplane
mesh: default
name: shop
labels: {app: shop}
networking:
  address: 192.0.2.1
  inbound:
  - {name: web, port: 8000, servicePort: 8001, tags: {kuma.io/service: shop, kuma.io/protocol: http}}
  outbound:
  - {port: 7001, backendRef: {kind: MeshService, name: stock, port: 9000}}
  - {port: 7002, backendRef: {kind: MeshService, name: ledger, port: 5432}}
  - {port: 7003, backendRef: {kind: MeshExternalService, name: payments, port: 443}}
---
type: Dataplane
mesh: default
name: transparent
networking:
  address: 192.0.2.4
  inbound:
  - {port: 8000, tags: {kuma.io/service: kiosk, kuma.io/protocol: http}}
  transparentProxying:
    redirectPortInbound: 15006
    redirectPortOutbound: 15001
    ipFamilyMode: IPv4
    reachableBackends:
      refs: [{kind: MeshService, name: ledger}]
---
type: Dataplane
mesh: default
name: stock-1
networking:
  address: 192.0.2.2
  inbound:
  - {port: 9000, tags: {kuma.io/service: stock, kuma.io/protocol: http, rack: a}}
---
type: Dataplane
mesh: default
name: ledger-1
networking:
  address: 192.0.2.3
  inbound:
  - {port: 5432, tags: {kuma.io/service: ledger}}
---
type: MeshService
mesh: default
name: stock
spec:
  state: Available
  selector: {dataplaneTags: {kuma.io/service: stock}}
  identities: [{type: ServiceTag, value: stock}]
  ports: [{name: api, port: 9000, targetPort: 9000, appProtocol: http}]
status: {tls: {status: Ready}, vips: [{ip: 241.0.0.1}], addresses: [{hostname: stock.svc.mesh.local}]}
---
type: MeshService
mesh: default
name: ledger
spec:
  state: Available
  selector: {dataplaneTags: {kuma.io/service: ledger}}
  identities: [{type: ServiceTag, value: ledger}]
  ports: [{name: sql, port: 5432, targetPort: 5432, appProtocol: tcp}]
status: {tls: {status: Ready}, vips: [{ip: 241.0.0.2}], addresses: [{hostname: ledger.svc.mesh.local}]}
---
type: MeshExternalService
mesh: default
name: payments
spec:
  match: {type: HostnameGenerator, port: 443, protocol: tcp}
  endpoints: [{address: 198.51.100.7, port: 443}]
status: {vip: {ip: 242.0.0.1}}
---
type: ZoneIngress
name: ingress
networking: {address: 192.0.2.10, port: 10001, advertisedAddress: 203.0.113.10, advertisedPort: 10001}
---
type: ZoneEgress
name: egress
networking: {address: 192.0.2.11, port: 10002}
---
type: Dataplane
mesh: default
name: mesh-ingress
networking:
  address: 192.0.2.12
  inbound: []
  listeners: [{type: ZoneIngress, address: 192.0.2.12, port: 10003}]
