type: MeshFaultInjection
mesh: default
name: golden
spec:
  rules:
  - default:
      http:
      - abort: {httpStatus: 503, percentage: "2.5"}
      - delay: {value: 300ms, percentage: 10}
      - responseBandwidth: {limit: 2Mbps, percentage: 50}
