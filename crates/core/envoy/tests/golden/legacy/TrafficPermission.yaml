type: TrafficPermission
mesh: default
name: golden
sources: [{match: {kuma.io/service: kiosk}}]
destinations: [{match: {kuma.io/service: shop}}]
