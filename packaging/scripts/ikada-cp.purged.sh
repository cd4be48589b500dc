#!/bin/sh
# Only what `init`, `join`, the node and this package created goes, as with `ikada-cp leave`. Keys and cp.d are the operator's.
if [ -f /etc/ikada/cp.env ]; then
  sed -i -E '/^IKADA_(RAFT_(ADVERTISE|JOIN_TOKEN)|DEFAULTS_CERTIFICATE_LIFETIME)=/d' /etc/ikada/cp.env
fi
# These would tie a new node to the old cluster, and may have the operator's settings.
for file in /etc/ikada/cp.yaml /etc/ikada/cp.env; do
  if [ -s "$file" ]; then
    mv --backup=numbered "$file" "$file.saved"
  fi
done
for file in cp.yaml cp.env cp.member zone-token.sha256 init-unfinished restored-from ikada-cp.enabled; do
  rm -f "/etc/ikada/$file"
done

# The packages of 0.6.0 may have written this file.
rm -f /etc/systemd/system/ikada-cp.service.d/00-no-reload.conf
rmdir /etc/systemd/system/ikada-cp.service.d 2> /dev/null || true

for data in /var/lib/ikada-cp /var/lib/private/ikada-cp; do
  for name in IDENTITY LOCK MAKING hosts.json kubernetes-keys.json log peer snapshots state tls; do
    rm -rf "${data:?}/$name" "${data:?}/$name.tmp" "${data:?}/.$name".??????
  done
  rm -rf "$data"/before-recovery-*
done
# The Ansible roles keep their records of this cluster here.
rm -rf /var/lib/ikada-ansible
rmdir /etc/ikada/cp.d /var/lib/private/ikada-cp /var/log/private/ikada-cp 2> /dev/null || true
# systemd may have linked these to the private directories.
for link in /var/lib/ikada-cp /var/log/ikada-cp; do
  if [ -L "$link" ] && [ ! -e "$link" ]; then
    rm "$link"
  fi
done
rmdir /etc/ikada /var/lib/ikada-cp /var/log/ikada-cp /var/backups/ikada 2> /dev/null || true

for backups in /var/backups/ikada /var/lib/ikada-cp/backups; do
  if [ -d "$backups" ]; then
    echo "The backups in $backups stay. They hold the private keys of the meshes."
  fi
done
for kept in /etc/ikada /var/lib/ikada-cp /var/log/ikada-cp; do
  if [ -d "$kept" ]; then
    echo "$kept stays, because it may have your own data, such as encryption keys or the audit log."
  fi
done
