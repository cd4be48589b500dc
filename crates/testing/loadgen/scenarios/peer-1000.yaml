# The larger of the two scenarios in which stock Kuma 2.14.3 was measured.
name: 200 services, 1000 sidecars
services: 200
instances: 5
reach: {services: 20}
mesh: {name: default, mtls: true}
steps:
- connect: {timeout: 10m}
- settle: 60s
- idle: 30s
- endpoints: {times: 30}
- servicePolicy: {times: 30}
- meshPolicy: {times: 5, pause: 2s}
