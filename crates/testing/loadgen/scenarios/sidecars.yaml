# 1000 services, 10 000 sidecars, each reaching 20 services by explicit outbounds; mTLS, default policies. Other sizes: --proxies 1000.
name: 1000 services, 10 000 sidecars
services: 1000
instances: 10
reach: {services: 20}
mesh: {name: default, mtls: true}
steps:
- connect: {timeout: 10m}
- settle: 60s
- idle: 30s
- endpoints: {times: 30}
- servicePolicy: {times: 30}
- meshPolicy: {times: 3, pause: 10s}
- churn: {rate: 50, for: 2m}
- settle: 60s
- reconnect: {}
- settle: 30s
- reconnect: {resume: true}
