#!/bin/sh
# The units up to 0.5.0 cannot reload, so `systemctl reload-or-restart` restarts their node and applies every setting. Scripts rely on that.
for unit in /etc/systemd/system/ikada-cp.service /usr/lib/systemd/system/ikada-cp.service /lib/systemd/system/ikada-cp.service; do
  [ -s "$unit" ] || continue
  if ! grep -q '^ExecReload=' "$unit"; then
    mkdir -p /etc/systemd/system/ikada-cp.service.d
    printf '%s\n' \
      '# An upgrade wrote this, so that "systemctl reload-or-restart ikada-cp" still restarts the node.' \
      '# To allow "systemctl reload ikada-cp", restart the node, delete this file and run "systemctl daemon-reload".' \
      '[Service]' 'ExecReload=' > /etc/systemd/system/ikada-cp.service.d/00-no-reload.conf
  fi
  break
done
