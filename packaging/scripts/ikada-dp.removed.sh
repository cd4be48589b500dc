#!/bin/sh
# The unit was masked until its file was gone.
if [ -d /run/systemd/system ]; then
  systemctl unmask --runtime ikada-dp-firewall.service || true
fi
