#!/bin/sh
# Only the files of `join` go. `ikada-dp leave` recognizes them in the same way.
own='^# .ikada-dp join. wrote this file'
redirect=/etc/ikada/redirect.yaml
for variables in /etc/ikada/dp/*.env; do
  proxy=${variables%.env}
  if grep -qsxF "KUMA_CONTROL_PLANE_CA_CERT_FILE=$proxy.ca.pem" "$variables" && grep -q '^IKADA_CONTROL_PLANE_FOLLOW_NODES=' "$variables"; then
    # The exclusions of an earlier release's file, or of the operator's, must not reach the next join.
    if grep -q '=/etc/ikada/redirect.yaml$' "$variables" && [ -f "$redirect" ] && ! grep -q "$own" "$redirect"; then
      mv --backup=numbered "$redirect" "$redirect.saved"
    fi
    rm -f "$proxy.token" "$proxy.redis" "$proxy.ca.pem" "$proxy.yaml.orig" "$proxy.yaml" "$variables"
  fi
done
for file in "$redirect" /etc/systemd/system/*.d/ikada-dp-*.conf /etc/systemd/system/*.d/ikada-identity.conf; do
  if grep -qs "$own" "$file"; then
    rm -f "$file"
    rmdir "${file%/*}" 2> /dev/null || true
  fi
done
rm -f /etc/ikada/ansible-proxy.json /etc/ikada/ikada-dp.enabled /var/lib/ikada-dp-join.json
# A directory that is a mount point is emptied, and stays.
rm -rf /var/lib/ikada-dp /var/lib/private/ikada-dp /var/lib/ikada-firewall || true
rmdir /etc/ikada/dp 2> /dev/null || true
rmdir /etc/ikada /var/log/private/ikada-dp 2> /dev/null || true
# systemd may have linked the logs to the private directory.
if [ -L /var/log/ikada-dp ] && [ ! -e /var/log/ikada-dp ]; then
  rm /var/log/ikada-dp
fi
rmdir /var/log/ikada-dp 2> /dev/null || true

for kept in /etc/ikada/dp "$redirect" "$redirect.saved" /var/log/ikada-dp; do
  if [ -e "$kept" ]; then
    echo "$kept stays, because it may have your own data."
  fi
done
