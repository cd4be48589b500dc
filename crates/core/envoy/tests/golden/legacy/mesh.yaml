# The zone "east" with legacy services. The sidecar "shop" calls "stock" over HTTP, "ledger" over TCP, "quotes" over gRPC, and "payments".
type: Mesh
name: default
mtls:
  enabledBackend: ca
  backends: [{name: ca, type: builtin}]
logging:
  backends: [{name: file, type: file, format: "%KUMA_SOURCE_SERVICE% %KUMA_DESTINATION_SERVICE%", conf: {path: /var/log/access.log}}]
tracing:
  backends: [{name: zipkin, type: zipkin, sampling: 12.5, conf: {url: "http://zipkin.example:9411/api/v2/spans"}}]
---
type: TrafficRoute
mesh: default
name: route-all
sources: [{match: {kuma.io/service: "*"}}]
destinations: [{match: {kuma.io/service: "*"}}]
conf: {destination: {kuma.io/service: "*"}}
---
type: TrafficPermission
mesh: default
name: allow-all
sources: [{match: {kuma.io/service: "*"}}]
destinations: [{match: {kuma.io/service: "*"}}]
---
type: Dataplane
mesh: default
name: shop
networking:
  address: 192.0.2.1
  inbound:
  - {port: 8000, servicePort: 8001, tags: {kuma.io/service: shop, kuma.io/protocol: http}}
  outbound:
  - {port: 7001, tags: {kuma.io/service: stock}}
  - {port: 7002, tags: {kuma.io/service: ledger}}
  - {port: 7003, tags: {kuma.io/service: quotes}}
  - {port: 7004, tags: {kuma.io/service: payments}}
---
type: Dataplane
mesh: default
name: backend
networking:
  address: 192.0.2.2
  inbound:
  - {port: 9000, tags: {kuma.io/service: stock, kuma.io/protocol: http, version: v1}}
  - {port: 9001, tags: {kuma.io/service: stock, kuma.io/protocol: http, version: v2}}
  - {port: 5432, tags: {kuma.io/service: ledger}}
  - {port: 9002, tags: {kuma.io/service: quotes, kuma.io/protocol: grpc}}
---
type: ZoneIngress
name: ingress
networking: {address: 192.0.2.10, port: 10001, advertisedAddress: 203.0.113.10, advertisedPort: 10001}
availableServices:
- {mesh: default, instances: 1, tags: {kuma.io/service: stock, kuma.io/protocol: http, kuma.io/zone: east, version: v1}}
