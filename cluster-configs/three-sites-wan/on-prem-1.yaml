# First of three sites: it makes the cluster. See ../README.md.
mode: zone
raft:
  dataDir: /var/lib/ikada-cp
  # Heartbeat 1 s, election 4–8 s: for round trips of 30 to 100 ms. The same on every node; `ikadactl cluster tune` proposes closer values.
  profile: wan
  listen: 0.0.0.0:5690
  # A name or address that the other sites reach, and a port that their firewalls let through.
  advertise: cp.on-prem-1.example.org:5690
  # With these, a node that has lost its disk creates no second cluster. ../README.md shows how to create the first.
  join:
    addresses: [cp.on-prem-2.example.org:5690, cp.cloud.example.org:5690]
multizone:
  zone:
    name: default
