type: ExternalService
mesh: default
name: golden
tags: {kuma.io/service: payments, kuma.io/protocol: http}
networking: {address: "payments.example:443", tls: {enabled: true, serverName: api.payments.example}}
