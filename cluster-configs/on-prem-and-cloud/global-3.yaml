# Node 3 of the global. See ../README.md.
mode: global
raft:
  dataDir: /var/lib/ikada-cp
  profile: lan
  listen: 0.0.0.0:5690
  advertise: global-3.example.org:5690
  join:
    addresses: [global-1.example.org:5690, global-2.example.org:5690]
    tokenFile: /etc/ikada/join-token
