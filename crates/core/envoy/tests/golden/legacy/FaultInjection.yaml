type: FaultInjection
mesh: default
name: golden
sources: [{match: {kuma.io/service: kiosk}}]
destinations: [{match: {kuma.io/service: shop, kuma.io/protocol: http}}]
conf: {abort: {httpStatus: 503, percentage: 2.5}, delay: {value: 0.300s, percentage: 10}, responseBandwidth: {limit: 10mbps, percentage: 50}}
