# Node 1 of the zone on premises. See ../README.md.
mode: zone
raft:
  dataDir: /var/lib/ikada-cp
  profile: lan
  listen: 0.0.0.0:5690
  advertise: dc-1.example.org:5690
  # With these, a node that has lost its disk creates no second cluster. ../README.md shows how to create the first.
  join:
    addresses: [dc-2.example.org:5690, dc-3.example.org:5690]
multizone:
  zone:
    name: on-prem
    # When one does not answer, the next is tried.
    globalAddress: grpcs://global-1.example.org:5685,grpcs://global-2.example.org:5685,grpcs://global-3.example.org:5685
    kds:
      rootCaFile: /etc/ikada/global-ca.pem
      auth:
        # A new token in this file needs no restart.
        tokenPath: /etc/ikada/zone.token
