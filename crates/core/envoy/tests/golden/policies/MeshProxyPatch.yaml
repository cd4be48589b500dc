type: MeshProxyPatch
mesh: default
name: golden
spec:
  default:
    appendModifications:
    - cluster: {operation: Patch, match: {origin: inbound}, value: "perConnectionBufferLimitBytes: 65536"}
    - listener: {operation: Patch, match: {origin: outbound}, jsonPatches: [{op: add, path: /tcpBacklogSize, value: 512}]}
