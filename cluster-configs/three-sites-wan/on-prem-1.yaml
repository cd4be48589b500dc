# First of three sites: it makes the cluster. See ../README.md.
mode: zone
raft:
  dataDir: /var/lib/ikada-cp
  # Heartbeat 1 s, election 4–8 s: for round trips of 30 to 100 ms. The same on every node; `ikadactl cluster tune` proposes closer values.
  profile: wan
  listen: 0.0.0.0:5690
  # A name or address that the other sites reach, and a port that their firewalls let through.
  advertise: cp.on-prem-1.example.org:5690
  # ../README.md adds `join` in cp.d/join.yaml as soon as the cluster exists.
multizone:
  zone:
    name: default
