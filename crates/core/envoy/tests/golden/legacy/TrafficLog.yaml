type: TrafficLog
mesh: default
name: golden
sources: [{match: {kuma.io/service: shop}}]
destinations: [{match: {kuma.io/service: stock}}]
conf: {backend: file}
