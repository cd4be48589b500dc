# Every step once, small: what a scenario can say (docs/contribute/testing.md).
name: every step, once
services: 40
instances: 5
reach: {services: 10}
mesh: {name: default, mtls: true}
steps:
- connect: {timeout: 60s}
- settle: 10s
- endpoints: {times: 5}
- servicePolicy: {times: 5}
- meshPolicy: {times: 2}
- churn: {rate: 20, for: 10s}
- idle: 5s
- reconnect: {}
- settle: 5s
- reconnect: {resume: true}
- settle: 5s
- nack: {proxies: 10, for: 5s}
- slowReaders: {proxies: 10, for: 5s}
