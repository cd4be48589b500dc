# Site 3 of three: it joins the cluster that on-prem-1 made. See ../README.md.
mode: zone
raft:
  dataDir: /var/lib/ikada-cp
  # Heartbeat 1 s, election 4–8 s: for round trips of 30 to 100 ms. The same on every node; `ikadactl cluster tune` proposes closer values.
  profile: wan
  listen: 0.0.0.0:5690
  # A name or address that the other sites reach, and a port that their firewalls let through.
  advertise: cp.cloud.example.org:5690
  join:
    addresses: [cp.on-prem-1.example.org:5690]
    # With the drop-in join-token.conf of the systemd unit this is set to the credential.
    tokenFile: /etc/ikada/join-token
multizone:
  zone:
    name: default
