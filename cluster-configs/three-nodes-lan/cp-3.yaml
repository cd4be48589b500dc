# Node 3 of three in one data centre: it joins the cluster that cp-1 made. See ../README.md.
mode: zone
raft:
  dataDir: /var/lib/ikada-cp
  # The same on every node.
  profile: lan
  listen: 0.0.0.0:5690
  # Where the other nodes reach this one.
  advertise: cp-3.example.org:5690
  # To join while the data directory is new; one address that answers is enough. Later asked only when the node does not find the others.
  join:
    addresses: [cp-1.example.org:5690, cp-2.example.org:5690]
    # With the drop-in join-token.conf of the systemd unit this is set to the credential.
    tokenFile: /etc/ikada/join-token
multizone:
  zone:
    name: default
