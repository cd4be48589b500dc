type: MeshRetry
mesh: default
name: golden
spec:
  to:
  - targetRef: {kind: Mesh}
    default:
      tcp: {maxConnectAttempt: 4}
      http: {numRetries: 3, perTryTimeout: 800ms, retryOn: [GatewayError, "429"], backOff: {baseInterval: 40ms, maxInterval: 1s}}
