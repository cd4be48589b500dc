type: MeshAccessLog
mesh: default
name: golden
spec:
  to:
  - targetRef: {kind: MeshService, name: ledger}
    default:
      backends:
      - {type: File, file: {path: /var/log/ledger.log, format: {type: Plain, plain: "%KUMA_SOURCE_SERVICE% %BYTES_SENT%"}}}
---
type: MeshAccessLog
mesh: default
name: golden-inbound
spec:
  rules:
  - default:
      backends:
      - {type: Tcp, tcp: {address: "192.0.2.50:5140", format: {type: Json, json: [{key: status, value: "%RESPONSE_CODE%"}]}}}
