type: ProxyTemplate
mesh: default
name: golden
selectors: [{match: {kuma.io/service: shop}}]
conf:
  imports: [default-proxy]
  resources:
  - {name: extra, version: v1, resource: "{'@type': type.googleapis.com/envoy.config.cluster.v3.Cluster, name: extra, connectTimeout: 3s}"}
  modifications:
  - cluster: {operation: patch, match: {name: stock}, value: "perConnectionBufferLimitBytes: 4096"}
  # The endpoints of a removed cluster go with it.
  - cluster: {operation: remove, match: {name: ledger}}
