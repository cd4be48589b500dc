type: RateLimit
mesh: default
name: golden
sources: [{match: {kuma.io/service: kiosk}}]
destinations: [{match: {kuma.io/service: shop}}]
conf: {http: {requests: 30, interval: 10s, onRateLimit: {status: 423, headers: [{key: x-limited, value: "yes"}]}}}
