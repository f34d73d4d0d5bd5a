#!/bin/busybox sh
# shellcheck shell=bash
# The init process of the arm64 guest. If it exits early, the kernel panics and the emulator ends.
set -euo pipefail
/bin/busybox --install -s /bin
export PATH=/bin HOME=/tmp
mount -t proc proc /proc
. /tests/lib.sh
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
ip link set lo up
ulimit -l unlimited
ulimit -n 65536
while read -r module; do insmod "/modules/$module"; done < /modules/order
mount -t ext4 /dev/vda /work

say "Linux $(uname -r) on $(uname -m)"
same "the page size in KiB" "${page_kib:?}" "$(awk '/^KernelPageSize/ { print $2; exit }' /proc/self/smaps)"
# The pipe keeps ubsctl from drawing progress bars on the console.
sh /tests/arm64/checks.sh 2>&1 | cat
# A warning of the kernel sets bit 9 of its taint, and an oops bit 7.
[ $(($(cat /proc/sys/kernel/tainted) & (1 << 9 | 1 << 7))) = 0 ] || { dmesg; fail "the kernel reported a bug"; }
echo "guest: passed"
poweroff -f
