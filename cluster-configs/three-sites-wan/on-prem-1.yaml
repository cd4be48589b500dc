# First of three sites: it makes the cluster. See README.md.
mode: zone
raft:
  dataDir: /var/lib/ikada-cp
  # Heartbeat 1 s, election 4–8 s: for round trips of 30 to 100 ms. The same on every node; `ikadactl cluster tune` proposes closer values.
  profile: wan
  listen: 0.0.0.0:5690
  # A name or address that the other sites reach, and a port that their firewalls let through.
  advertise: cp.on-prem-1.example.org:5690
  # As soon as there are others: a node that is told of members never makes a cluster. It needs no token while it has its data.
  # join:
  #   addresses: [cp.on-prem-2.example.org:5690]
multizone:
  zone:
    name: default
apiServer:
  authn:
    # Callers on other machines need a user token: `ikadactl generate user-token`. "read" lets everybody look.
    anonymousAccess: none
