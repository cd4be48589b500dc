# Kuma's defaults, where Ikada has safer ones. The conformance tests run with this file.
# It lets everybody who reaches a node change every mesh, and everybody who reaches a global read all keys.
# So copy only the parts that your clients or zones need, and remove each when they have tokens.
apiServer:
  http:
    # Plain HTTP for other machines, including their tokens.
    interface: 0.0.0.0
  authn:
    # Callers without a token may read and write. They also get the metrics and MADS.
    anonymousAccess: write
access:
  # There are no roles: every caller may change every mesh.
  type: static
  audit:
    backends: []
multizone:
  global:
    kds:
      auth:
        # Stock Kuma zones cannot send a token. `exemptZones` admits them alone.
        type: none
monitoringAssignmentServer:
  interface: 0.0.0.0
defaults:
  # A new Mesh behaves as in Kuma.
  meshLabels:
    ikada.io/defaults: kuma
  # The mesh `default` has no mTLS, and allows all traffic.
  resources:
    - {type: Mesh, name: default}
