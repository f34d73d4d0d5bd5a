#!/usr/bin/env bash
# Builds the programs for arm64 on Debian 12 for another architecture (docs/kernels.md#arm64).
#   deploy/cross_arm64.sh PROFILE [CARGO_OPTION...]
# Without options, it builds all programs that are shipped. It prints only the directory of the programs to standard
# output. Exit code 77: the Rust toolchain has no standard library for arm64.
set -euo pipefail
cd "$(dirname "$0")/.."
profile=${1:?usage: deploy/cross_arm64.sh PROFILE [CARGO_OPTION...]}
triple=aarch64-unknown-linux-gnu

if [ ! -d "$("${RUSTC:-rustc}" --print target-libdir --target "$triple")" ]; then
    echo "cross_arm64: Rust's standard library for arm64 is missing; run 'rustup target add $triple'" >&2
    exit 77
fi
tests/ci/deps.sh --for cross >&2

export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
export BINDGEN_EXTRA_CLANG_ARGS_aarch64_unknown_linux_gnu=--sysroot=/usr/aarch64-linux-gnu
"${CARGO:-cargo}" build --target "$triple" --profile "$profile" "${@:2}" >&2
[ "$profile" != dev ] || profile=debug
realpath "${CARGO_TARGET_DIR:-target}/$triple/$profile"
