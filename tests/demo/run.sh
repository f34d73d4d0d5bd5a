#!/usr/bin/env bash
# Builds the programs and runs tests/demo/demo.sh. PROFILE is the cargo profile.
#   tests/demo/run.sh               on this machine: on ublk if we are root and have it, otherwise over NBD
#   tests/demo/run.sh vm            on a block device, in a VM with each kernel of tests/vm/kernels.sh
#   tests/demo/run.sh no-io-uring   over NBD, under a seccomp filter that forbids io_uring, as in a container
#   tests/demo/run.sh unprivileged  as user 65534 with Debian's default limits and PATH; start it as root
set -euo pipefail
cd "$(dirname "$0")/../.."
mode=${1:-native}
profile=${PROFILE:-dev}
target=${CARGO_TARGET_DIR:-target}
programs=(metad storaged clientd ubsctl)
build=("${programs[@]}")
case $mode in
    native | unprivileged | no-io-uring) ;;
    vm) build+=(vmtest) ;;
    *) echo "demo: '$mode' is not a mode; use vm, unprivileged, no-io-uring, or no argument" >&2; exit 2 ;;
esac

echo "demo: building the programs, which takes several minutes the first time"
# Other profiles share their files with the tests, which use the features of the whole workspace.
# The quick profile leaves out the S3 client, which the demo does not use.
packages=(--workspace)
[ "$profile" != quick ] || packages=(--no-default-features "${build[@]/#/--package=}")
"${CARGO:-cargo}" build --profile "$profile" "${packages[@]}" "${build[@]/#/--bin=}"
target=$(cd "$target" && pwd)
bin=$target/$([ "$profile" = dev ] && echo debug || echo "$profile")
work=$target/demo
mkdir -p "$work"

# The files for the file system: this repository, as it is checked out.
if git ls-files -z > "$work/files" 2> /dev/null && [ -s "$work/files" ]; then
    tar --ignore-failed-read --null -T "$work/files" -cf "$work/tree.tar"
else
    tar --exclude=./target --exclude=./.git -cf "$work/tree.tar" .
fi

native() {
    if [ "$(id -u)" = 0 ] && [ ! -c /dev/ublk-control ]; then
        modprobe ublk_drv 2> /dev/null || echo "demo: the kernel module ublk_drv cannot be loaded"
    fi
    PATH=$bin:$PATH exec sh tests/demo/demo.sh "$work/tree.tar"
}

unprivileged() {
    # The user may not be allowed to read the checkout.
    copy=$(mktemp -d /var/tmp/ublkstor-programs.XXXXXX)
    trap 'rm -rf "$copy"' EXIT
    # With a trap, bash waits for the demo, which needs ubsctl to stop its daemons.
    trap 'exit 130' INT TERM HUP
    cp "${programs[@]/#/$bin/}" "$work/tree.tar" "$copy"
    cp --parents tests/lib.sh tests/demo/demo.sh "$copy"
    chmod -R a+rX "$copy"
    env -i -C "$copy" PATH="$copy:/usr/bin:/bin" "$(command -v prlimit)" --memlock=$((8 << 20)) --nofile=1024: \
        setpriv --reuid=65534 --regid=65534 --clear-groups sh tests/demo/demo.sh tree.tar
}

vm() {
    echo "demo: running in a VM; without hardware virtualization the figures are far below those of a real machine"
    cat > "$work/in_vm.sh" << 'GUEST'
#!/bin/sh
. /usr/lib/ubs/prelude.sh
load_block_driver
front_end=ublk
[ $device_prefix = ublkb ] || front_end="kernel NBD"
mkfs.ext4 -q -F /dev/disk/by-serial/demo
mkdir -p /mnt/demo
mount /dev/disk/by-serial/demo /mnt/demo
TMPDIR=/mnt/demo DEMO_FRONT_END=$front_end exec sh /usr/share/ubs/demo/demo.sh /usr/share/ubs/tree.tar
GUEST
    tests/vm/kernels.sh "$bin/vmtest" run --script "$work/in_vm.sh" --timeout 900 --mem 3G --disk 4G,serial=demo \
        --bin "${programs[@]/#/$bin/}" --tool qemu-img \
        --file tests/lib.sh:/usr/share/ubs/lib.sh tests/demo/demo.sh:/usr/share/ubs/demo/demo.sh \
        "$work/tree.tar:/usr/share/ubs/tree.tar"
}

case $mode in
    native) native ;;
    unprivileged) unprivileged ;;
    no-io-uring) PATH=$bin:$PATH exec tests/demo/deny_io_uring.py sh tests/demo/demo.sh "$work/tree.tar" ;;
    vm) vm ;;
esac
