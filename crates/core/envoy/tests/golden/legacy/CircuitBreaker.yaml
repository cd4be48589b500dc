type: CircuitBreaker
mesh: default
name: golden
sources: [{match: {kuma.io/service: shop}}]
destinations: [{match: {kuma.io/service: ledger}}]
conf: {interval: 5s, detectors: {totalErrors: {}, standardDeviation: {factor: 1.9}}, thresholds: {maxConnections: 20}}
