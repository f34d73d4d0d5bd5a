#!/usr/bin/env bash
# Builds the programs for arm64 on Debian 12 for another architecture (docs/kernels.md#arm64).
#   deploy/cross_arm64.sh PROFILE [CARGO_OPTION...]
# Without options, it builds all programs that are shipped. It prints only the directory of the programs to standard
# output.
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "$0")/.."
# shellcheck source=deploy/debian_unpack.sh
. deploy/debian_unpack.sh
profile=${1:?usage: deploy/cross_arm64.sh PROFILE [CARGO_OPTION...]}
triple=aarch64-unknown-linux-gnu
toolchain=$arm64_cache/rust

# rustc accepts only a standard library that the same build of rustc has compiled, so both come from Debian.
unpack_toolchain() {
    local libraries llvm
    update_private_apt
    mapfile -t libraries < <(dependencies libstd-rust libstd-rust-web-dev libstd-rust-web-dev:arm64)
    llvm=$(dependencies libllvm "${libraries[0]}")
    unpack_packages "$toolchain" rustc-web libstd-rust-web-dev libstd-rust-web-dev:arm64 "${libraries[@]}" "$llvm"
}

tests/ci/deps.sh --for cross >&2
[ -d "$toolchain" ] || unpack_toolchain >&2
cat > "$toolchain/rustc" << END
#!/bin/sh
LD_LIBRARY_PATH="$toolchain/usr/lib/$(gcc -print-multiarch)" exec "$toolchain/usr/bin/rustc" --sysroot "$toolchain/usr" "\$@"
END
chmod +x "$toolchain/rustc"

export RUSTC=$toolchain/rustc
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
export BINDGEN_EXTRA_CLANG_ARGS_aarch64_unknown_linux_gnu=--sysroot=/usr/aarch64-linux-gnu
"${CARGO:-cargo}" build --target "$triple" --profile "$profile" "${@:2}" >&2
[ "$profile" != dev ] || profile=debug
realpath "${CARGO_TARGET_DIR:-target}/$triple/$profile"
