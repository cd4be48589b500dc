#!/bin/sh
rm -rf /etc/ikada/dp /etc/ikada/redirect.yaml /etc/ikada/ansible-proxy.json /etc/ikada/ikada-dp.enabled
# A directory that is a mount point is emptied, and stays.
rm -rf /var/lib/ikada-dp /var/lib/private/ikada-dp /var/log/ikada-dp /var/log/private/ikada-dp || true
rmdir /etc/ikada 2> /dev/null || true
