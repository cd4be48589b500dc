# The one node of the zone in the cloud. See ../README.md.
mode: zone
raft:
  dataDir: /var/lib/ikada-cp
  profile: lan
  listen: 0.0.0.0:5690
  advertise: cloud-1.example.org:5690
  # With these, a node that has lost its disk creates no second cluster. ../README.md shows how to create the first.
  join:
    addresses: [cloud-1.example.org:5690]
multizone:
  zone:
    name: cloud
    # When one does not answer, the next is tried.
    globalAddress: grpcs://global-1.example.org:5685,grpcs://global-2.example.org:5685,grpcs://global-3.example.org:5685
    kds:
      rootCaFile: /etc/ikada/global-ca.pem
      auth:
        # A new token in this file needs no restart.
        tokenPath: /etc/ikada/zone.token
