#!/bin/bash
# Compiles the programs for the packages into target/TRIPLE/dist. The result does not depend on where the clone or cargo's home is.
# Any PROGRAM of ikada-bench or ikada-loadgen is compiled beside them in the same way, so that the benchmarks measure what users install.
set -euo pipefail

triple=${1:?Usage: packaging/compile.sh x86_64-unknown-linux-gnu [fips | PROGRAM...]}
shift
cd "$(dirname "$0")/.."
mkdir -p "${CARGO_TARGET_DIR:-target}"
target=$(realpath "${CARGO_TARGET_DIR:-target}")

# These flags replace those of .cargo/config.toml and of the environment. CPU profiles follow stacks by frame pointers.
rust=(-Cforce-frame-pointers=yes)
c=(-fno-omit-frame-pointer -g0)
# Heap profiles must use the unwinder. Zig has no libgcc, so jemalloc's configure script would choose
# to follow frame pointers without any check, which crashes in the frames of glibc below `main`.
c+=(-DJEMALLOC_PROF_LIBGCC=)
for mapping in "${CARGO_HOME:-$HOME/.cargo}=/cargo" "$PWD=/ikada" "$target=/target"; do
  rust+=("--remap-path-prefix=$mapping")
  c+=("-ffile-prefix-map=$mapping")
done
CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f' && echo "${rust[*]}")
export CARGO_ENCODED_RUSTFLAGS CFLAGS="${c[*]}" CARGO_INCREMENTAL=0 AWS_LC_SYS_NO_JITTER_ENTROPY=0

# The metric cp_info shows these. The date is that of the commit, so that the build stays reproducible.
if IKADA_GIT_COMMIT=$(git rev-parse HEAD 2>/dev/null); then
  IKADA_GIT_TAG=$(git describe --tags --exact-match 2>/dev/null || echo unknown)
  IKADA_BUILD_DATE=$(TZ=UTC git log -1 --format=%cd --date=format-local:%Y-%m-%dT%H:%M:%SZ)
  export IKADA_GIT_COMMIT IKADA_GIT_TAG IKADA_BUILD_DATE
fi

if [[ $triple == aarch64-* ]]; then
  # jemalloc fixes the largest page size when it is compiled, and some arm64 kernels use pages of 64 KiB.
  export JEMALLOC_SYS_WITH_LG_PAGE=16
fi

programs=(--locked --profile dist -p ikada-cp -p ikada-dp -p ikadactl)
packaged=(ikada-cp ikada-dp ikadactl)
if [[ ${1:-} == fips ]]; then
  # The module's build rewrites the compiler's assembly, so it gets this machine's own C compiler. The programs then need this machine's glibc.
  cargo build "${programs[@]}" --target "$triple" --features ikada-cp/fips
else
  # Zig compiles the C code and links, because it has the symbols of old versions of glibc.
  zig=$target/zig
  [[ -x $zig/bin/pip ]] || "${PYTHON:-python3}" -m venv "$zig"
  "$zig/bin/pip" install --quiet --disable-pip-version-check -r packaging/requirements.txt
  export PATH=$zig/bin:$PATH CARGO_ZIGBUILD_CACHE_DIR=$zig/wrappers ZIG_GLOBAL_CACHE_DIR=$zig/cache ZIG_LOCAL_CACHE_DIR=$zig/cache
  build=(cargo-zigbuild build "${programs[@]}" --target "$triple.$(<packaging/glibc-version)")
  "${build[@]}"
  # These are built apart, so that the features of their dependencies stay out of the three programs.
  if (($# == 0)); then
    "${build[@]}" -p ikada-jepsen --bin=ikada-chaos
    packaged+=(ikada-chaos)
  else
    "${build[@]}" -p ikada-bench -p ikada-loadgen "${@/#/--bin=}"
  fi
fi

objcopy=objcopy
[[ $triple == "$(uname -m)"-* ]] || objcopy=${triple/-unknown/}-objcopy
for program in "${packaged[@]}"; do
  "$objcopy" --strip-debug "$target/$triple/dist/$program"
done
