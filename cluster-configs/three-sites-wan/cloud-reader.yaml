# A fourth node, in a site that only reads: it follows and never votes, so its link cannot slow down or stop writes. See ../README.md.
mode: zone
raft:
  dataDir: /var/lib/ikada-cp
  profile: wan
  listen: 0.0.0.0:5690
  advertise: cp.reader.example.org:5690
  learner: true
  join:
    addresses: [cp.on-prem-1.example.org:5690, cp.on-prem-2.example.org:5690]
    # With the drop-in join-token.conf of the systemd unit this is set to the credential.
    tokenFile: /etc/ikada/join-token
multizone:
  zone:
    name: default
