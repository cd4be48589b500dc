# Node 1 of the global. See ../README.md.
mode: global
raft:
  dataDir: /var/lib/ikada-cp
  profile: lan
  listen: 0.0.0.0:5690
  advertise: global-1.example.org:5690
  # ../README.md adds `join` in cp.d/join.yaml as soon as the cluster exists.
multizone:
  global:
    kds:
      grpcPort: 5685
      auth:
        # Zones get the keys of every mesh: none comes in without a token.
        type: zoneToken
defaults:
  # A mesh gets its initial policies when it is created, so ../README.md creates it with its labels.
  skipMeshCreation: true
apiServer:
  authn:
    # Callers on other machines need a user token: `ikadactl generate user-token`. "read" lets everybody look.
    anonymousAccess: none
