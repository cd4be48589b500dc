# First of three nodes in one data centre: it makes the cluster. See ../README.md.
mode: zone
raft:
  dataDir: /var/lib/ikada-cp
  # Heartbeat 100 ms, election 400–600 ms: for round trips below a few milliseconds.
  profile: lan
  listen: 0.0.0.0:5690
  # Where the other nodes reach this one.
  advertise: cp-1.example.org:5690
  # With these, a node that has lost its disk creates no second cluster. ../README.md shows how to create the first.
  join:
    addresses: [cp-2.example.org:5690, cp-3.example.org:5690]
multizone:
  zone:
    name: default
