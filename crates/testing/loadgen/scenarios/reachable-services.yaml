# The same mesh as all-services.yaml, where each sidecar says which 20 services it needs.
name: 1000 sidecars, 20 of 1000 services
services: 1000
instances: 1
reach: {services: 20, transparent: true}
mesh: {name: default, mtls: true, meshServices: Exclusive}
steps:
- connect: {timeout: 10m}
- settle: 60s
- endpoints: {times: 5, pause: 2s}
- meshPolicy: {times: 1, timeout: 5m}
