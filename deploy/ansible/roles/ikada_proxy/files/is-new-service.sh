#!/bin/bash
# Usage: is-new-service.sh MESH SERVICE
# Prints `new` if this node knows of no instance that the service has or has had in its zone. It
# fails if the node cannot be asked, so an error never makes a strict service look new.
set -eu -o pipefail

mesh=$1
service=$2

if [ -e "/var/lib/ikada-ansible/services/$mesh/$service" ]; then
    exit 0
fi

instances=$(ikadactl get dataplanes --mesh "$mesh" --selector "app=$service" --output name)
# A generated MeshService outlasts its instances by an hour. Those of other zones have longer names.
services=$(ikadactl get meshservices --mesh "$mesh" --output name)
if [ -z "$instances" ] && ! grep -qxF -- "$service" <<< "$services"; then
    echo new
fi
