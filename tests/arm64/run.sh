#!/usr/bin/env bash
# Tests the programs for arm64 in an emulated guest, with each page size. The logs stay in target/arm64-test.
#   tests/arm64/run.sh [4k|16k|64k]...      [default: 4k 16k]
# UBS_PROGRAMS: a folder with the programs [default: they are built].
# UBS_KERNEL: a folder with boot/vmlinuz-* and any modules [default: Debian's 6.12, which does not exist for 64k].
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "$0")/../.."
. tests/arm64/debian_unpack.sh
. tests/arm64/guest.sh
[ $# -gt 0 ] || set -- 4k 16k
for size; do
    [[ $size =~ ^(4|16|64)k$ ]] || { echo "arm64: '$size' is not a page size; use 4k, 16k or 64k" >&2; exit 2; }
    [[ $size != 64k || -n ${UBS_KERNEL:-} ]] || { echo "arm64: Debian has no kernel for 64k; set UBS_KERNEL" >&2; exit 2; }
done
[ "$(uname -m)" = x86_64 ] || { echo "needs an x86-64 machine"; exit 77; }

names=(metad storaged clientd ubsctl)
userland=$arm64_cache/userland

tests/ci/deps.sh --for arm64
programs=${UBS_PROGRAMS:-$(deploy/cross_arm64.sh quick --no-default-features "${names[@]/#/--package=}")}
if [ ! -d "$userland" ]; then
    update_private_apt
    unpack_with_dependencies "$userland" busybox-static fio xxhash
fi

for size; do
    out=$(realpath -m "${CARGO_TARGET_DIR:-target}/arm64-test/$size")
    rm -rf "$out"
    mkdir -p "$out"
    kernel=${UBS_KERNEL:-$(debian_kernel "${size%k}")}
    make_initramfs "$out/initramfs" "$kernel" "$programs" "$userland"
    make_disk "$out/disk"
    run_guest "$out" "$kernel" "${size%k}"
    check_instructions "$out/instructions.log"
    rm "$out"/{initramfs,disk,instructions.log}
    echo "arm64: passed with pages of ${size%k} KiB"
done
