type: TrafficRoute
mesh: default
name: golden
sources: [{match: {kuma.io/service: shop}}]
destinations: [{match: {kuma.io/service: stock}}]
conf:
  http:
  - match: {path: {prefix: /old}, method: {exact: GET}}
    modify: {path: {rewritePrefix: /new}, requestHeaders: {add: [{name: x-caller, value: shop}]}}
    destination: {kuma.io/service: stock, version: v2}
  split:
  - {weight: 9, destination: {kuma.io/service: stock}}
  - {weight: 1, destination: {kuma.io/service: stock, version: v2}}
  # Envoy's defaults stand in for the sizes of the ring.
  loadBalancer: {ringHash: {hashFunction: XX_HASH}}
