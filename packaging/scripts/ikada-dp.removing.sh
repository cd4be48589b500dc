#!/bin/sh
# The configuration stays. The firewall rules go, because without a proxy they would cut the machine off.
if [ -d /run/systemd/system ]; then
  systemctl stop 'ikada-dp@*' || true
  systemctl stop 'ikada-dp-drain@*' 'ikada-dp-docker@*' 'ikada-dp-podman@*' || true
  systemctl disable ikada-dp@.service ikada-dp-docker@.service ikada-dp-podman@.service || true
  systemctl disable --now ikada-dp-firewall.service ikada-dp-dns.service || true
  ikada-dp uninstall transparent-proxy || true
fi
# Only a join links the units to ikada-dp-firewall again. Without this record, the Ansible role runs one.
rm -f /etc/ikada/ansible-proxy.json
