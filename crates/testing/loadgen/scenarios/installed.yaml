# The mesh that Ikada installs: 1,000 transparent proxies that load 20 of 10,000 services on first use.
name: installed
services: 10000
instances: 1
installed: {proxies: 1000}
steps:
- connect: {}
- settle: 60s
- idle: 30s
- endpoints: {times: 10}
- unusedInstances: {times: 50, pause: 50ms}
- unusedPolicy: {times: 3}
- newService: {times: 3}
- meshPolicy: {times: 3}
- reconnect: {resume: true}
