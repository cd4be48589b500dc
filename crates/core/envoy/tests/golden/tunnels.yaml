# More ingresses for mesh.yaml. "east" has two open ones and a closed one, "plant" is closed, and "west" is open.
type: ZoneIngress
name: ingress
networking: {address: 192.0.2.10, port: 10001, advertisedAddress: 203.0.113.10, advertisedPort: 10001}
tunnel: {key: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa, ports: {plant: 23000}}
---
type: ZoneIngress
name: second-ingress
networking: {address: 192.0.2.13, port: 10001, advertisedAddress: 203.0.113.10, advertisedPort: 10001}
tunnel: {key: bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb}
---
type: ZoneIngress
name: closed-ingress
networking: {address: 192.0.2.14, port: 10001, closed: true}
tunnel: {key: cccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccc, ports: {plant: 23001}}
---
type: ZoneIngress
name: ingress-of-plant
zone: plant
labels: {kuma.io/origin: global}
networking: {address: 192.0.2.10, port: 10001, closed: true}
tunnel: {key: dddddddddddddddddddddddddddddddddddddddddddddddddddddddddddddddd}
---
type: ZoneIngress
name: ingress-of-west
zone: west
labels: {kuma.io/origin: global}
networking: {address: 192.0.2.10, port: 10001, advertisedAddress: west.example, advertisedPort: 443}
tunnel: {key: eeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeee}
