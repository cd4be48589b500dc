# A standalone zone on one node: the defaults of `ikada-cp run` written out, and `raft.join`.
# Keys are Kuma's; `raft:` takes the place of `store.postgres:`. Every key can also be set as IKADA_… or KUMA_… variable.
mode: zone
raft:
  # Log, snapshots, state and the node's key. One process at a time; back it up with `ikadactl cluster snapshot save`.
  dataDir: /var/lib/ikada-cp
  # Heartbeat 100 ms, election 400–600 ms: for nodes in one data centre. Of no effect while there is one node.
  profile: lan
  # Peers. Nobody gets in without a join token, so a single node may leave it open, or on 127.0.0.1 until a second one comes.
  listen: 0.0.0.0:5690
  # With these, a node that has lost its disk creates no second cluster. README.md shows how to create the first.
  join:
    addresses: [127.0.0.1:5690]
multizone:
  zone:
    name: default
apiServer:
  http: {enabled: true, interface: 127.0.0.1, port: 5681}
  https: {enabled: true, interface: 0.0.0.0, port: 5682}
  authn:
    # Callers on other machines need a user token: `ikadactl generate user-token`. "read" lets everybody look.
    anonymousAccess: none
dpServer:
  port: 5678
monitoringAssignmentServer:
  # Prometheus discovers proxies here.
  interface: 127.0.0.1
diagnostics:
  serverPort: 5680
