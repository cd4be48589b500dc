type: Retry
mesh: default
name: golden
sources: [{match: {kuma.io/service: shop}}]
destinations: [{match: {kuma.io/service: "*"}}]
conf:
  http: {numRetries: 3, perTryTimeout: 1s, backOff: {baseInterval: 0.020s, maxInterval: 1s}, retriableStatusCodes: [500], retriableMethods: [GET]}
  grpc: {numRetries: 2, retryOn: [unavailable]}
  tcp: {maxConnectAttempts: 4}
