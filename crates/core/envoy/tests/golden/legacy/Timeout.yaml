type: Timeout
mesh: default
name: golden
sources: [{match: {kuma.io/service: shop}}]
destinations: [{match: {kuma.io/service: "*"}}]
conf: {tcp: {idleTimeout: 70s}, http: {requestTimeout: 3s, idleTimeout: 40s, streamIdleTimeout: 20s, maxStreamDuration: 90s}}
