# Node 1 of the global. See ../README.md.
mode: global
raft:
  dataDir: /var/lib/ikada-cp
  profile: lan
  listen: 0.0.0.0:5690
  advertise: global-1.example.org:5690
  # With these, a node that has lost its disk creates no second cluster. ../README.md shows how to create the first.
  join:
    addresses: [global-2.example.org:5690, global-3.example.org:5690]
