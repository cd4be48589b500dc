#!/bin/sh
# The files of a sidecar on the same machine stay.
for file in /etc/ikada/* /etc/ikada/.[!.]*; do
  case "${file#/etc/ikada/}" in
    dp | redirect.yaml | ansible-proxy.json | ikada-dp.enabled) ;;
    *) rm -rf "$file" ;;
  esac
done
# A directory that is a mount point is emptied, and stays.
rm -rf /var/lib/ikada-cp /var/lib/private/ikada-cp /var/log/ikada-cp /var/log/private/ikada-cp || true
rmdir /etc/ikada /var/backups/ikada 2> /dev/null || true
if [ -d /var/backups/ikada ]; then
  echo "The backups in /var/backups/ikada stay. They hold the private keys of the meshes."
fi
