# Node 1 of the global. See ../README.md.
mode: global
raft:
  dataDir: /var/lib/ikada-cp
  profile: lan
  listen: 0.0.0.0:5690
  advertise: global-1.example.org:5690
  # ../README.md adds `join` in cp.d/join.yaml as soon as the cluster exists.
