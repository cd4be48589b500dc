# First of three nodes in one data centre: it makes the cluster. See README.md.
mode: zone
raft:
  dataDir: /var/lib/ikada-cp
  # Heartbeat 100 ms, election 400–600 ms: for round trips below a few milliseconds.
  profile: lan
  listen: 0.0.0.0:5690
  # Where the other nodes reach this one.
  advertise: cp-1.example.org:5690
  # As soon as there are others: a node that is told of members never makes a cluster. It needs no token while it has its data.
  # join:
  #   addresses: [cp-2.example.org:5690, cp-3.example.org:5690]
multizone:
  zone:
    name: default
apiServer:
  authn:
    # Callers on other machines need a user token: `ikadactl generate user-token`. "read" lets everybody look.
    anonymousAccess: none
