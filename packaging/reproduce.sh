#!/bin/bash
# Builds the packages of the last commit in another clone. It fails unless they have the same bytes as the given ones and pass the linters.
set -euo pipefail

usage="Usage: packaging/reproduce.sh PACKAGES DIRECTORY [OPTION=VALUE of make packages]..."
packages=$(realpath -e "${1:?$usage}")
clone=$(realpath -m "${2:?$usage}")/second-clone
source=$(realpath "$(dirname "$0")/..")
unset RUSTC_WRAPPER

(cd "$packages" && sha256sum --check --quiet SHA256SUMS)
"$source/packaging/lint.sh" "$packages"
rm -rf "$clone"
git clone --quiet "$source" "$clone"
make -C "$clone" packages CARGO_TARGET_DIR="$clone/target" "${@:3}"
if ! diff "$packages/SHA256SUMS" "$clone/target/packages/SHA256SUMS"; then
  echo "The builds differ. Check that $packages was built from the last commit, without changes and with the same options." >&2
  exit 1
fi
echo "Both builds gave the same bytes."
