#!/bin/bash
# Builds the packages of the last commit in another clone. It fails unless they have the same bytes as the given ones and pass the linters.
set -euo pipefail

usage="Usage: packaging/reproduce.sh PACKAGES CLONE"
packages=$(realpath -e "${1:?$usage}")
clone=$(realpath -m "${2:?$usage}")
source=$(realpath "$(dirname "$0")/..")
unset CARGO_TARGET_DIR RUSTC_WRAPPER

"$source/packaging/lint.sh" "$packages"
rm -rf "$clone"
git clone --quiet "$source" "$clone"
make -C "$clone" packages
if ! diff "$packages/SHA256SUMS" "$clone/target/packages/SHA256SUMS"; then
  echo "The builds differ. Check that $packages was built from the last commit, without changes and with the same options." >&2
  exit 1
fi
echo "Both builds gave the same bytes."
