#!/bin/sh
# These are the files of `init`, `join` and this package. All others are the operator's, such as keys and cp.d.
for file in cp.yaml cp.env zone-token.sha256 init-unfinished restored-from ikada-cp.enabled; do
  rm -f "/etc/ikada/$file"
done
# A directory that is a mount point is emptied, and stays.
rm -rf /var/lib/ikada-cp /var/lib/private/ikada-cp || true
rmdir /etc/ikada/cp.d 2> /dev/null || true
rmdir /etc/ikada /var/backups/ikada /var/log/ikada-cp 2> /dev/null || true

if [ -d /var/backups/ikada ]; then
  echo "The backups in /var/backups/ikada stay. They hold the private keys of the meshes."
fi
if [ -d /var/log/ikada-cp ]; then
  echo "The logs in /var/log/ikada-cp stay."
fi
if [ -d /etc/ikada ]; then
  echo "Your own files in /etc/ikada stay, such as encryption keys."
fi
