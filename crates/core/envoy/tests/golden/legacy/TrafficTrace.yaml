type: TrafficTrace
mesh: default
name: golden
selectors: [{match: {kuma.io/service: shop}}]
conf: {backend: zipkin}
