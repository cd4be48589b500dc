#!/usr/bin/env bash
# Builds ikada-cp of two commits with one profile, and compares them (make bench-compare).
# Usage: compare.sh BASE NEW [options of `ikada-bench xds`].
# BASE and NEW are commits, or paths of programs that are built already.
set -euo pipefail
cd "$(dirname "$0")/../../.."

if [ -z "${1:-}" ] || [ -z "${2:-}" ]; then
  echo "Name the commit to compare with, such as: make bench-compare BASE=26aac69" >&2
  exit 2
fi
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
work=$target/bench/compare

# The environment overrides each commit's own profile, so that both are built alike.
export CARGO_PROFILE_RELEASE_OPT_LEVEL=${CARGO_PROFILE_RELEASE_OPT_LEVEL:-3}
export CARGO_PROFILE_RELEASE_LTO=${CARGO_PROFILE_RELEASE_LTO:-false}
export CARGO_PROFILE_RELEASE_CODEGEN_UNITS=${CARGO_PROFILE_RELEASE_CODEGEN_UNITS:-16}
export CARGO_PROFILE_RELEASE_DEBUG=${CARGO_PROFILE_RELEASE_DEBUG:-false}
export AWS_LC_SYS_NO_JITTER_ENTROPY=0

# Prints the commit that a name stands for, or the name of a file as it is.
resolve() {
  if [ -f "$1" ]; then
    realpath "$1"
  elif ! git rev-parse --quiet --verify --short=12 "$1^{commit}"; then
    echo "$1 is neither a commit of this clone nor a file." >&2
    return 2
  fi
}

# Prints the path of the program. Each commit has a folder of its own, because cargo would take
# older files in the same folder for unchanged.
program() {
  local dir=$work/$1
  if [ -f "$1" ]; then
    echo "$1"
    return
  fi
  if [ ! -d "$dir" ]; then
    rm -rf "$dir.new" && mkdir -p "$dir.new" || return
    git archive "$1" | tar -x -C "$dir.new" && mv "$dir.new" "$dir" || return
  fi
  echo "Building ikada-cp of $1." >&2
  (cd "$dir" && cargo build --release --locked -p ikada-cp --bin ikada-cp \
    --target-dir "$dir/target") >&2 || return
  echo "$dir/target/release/ikada-cp"
}

base=$(resolve "$1")
new=$(resolve "$2")
base=$(program "$base")
new=$(program "$new")
cargo build --release --locked -p ikada-bench
exec "$target/release/ikada-bench" xds --base "$base" --new "$new" "${@:3}"
