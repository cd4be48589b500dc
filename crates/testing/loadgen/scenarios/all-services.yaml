# Transparent proxying without reachable services: each of 1000 sidecars gets all 1000 services.
name: 1000 sidecars, all 1000 services
services: 1000
instances: 1
reach: {transparent: true}
mesh: {name: default, mtls: true, meshServices: Exclusive}
steps:
- connect: {timeout: 10m}
- settle: 60s
- endpoints: {times: 5, pause: 2s}
- meshPolicy: {times: 1, timeout: 5m}
