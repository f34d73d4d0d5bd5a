#!/usr/bin/env bash
# Serves a volume with the programs in ROOT/usr/bin. They run in a chroot, where they see neither the checkout nor the
# libraries of this machine. It needs root.
#   tests/deploy/volume-in-root.sh ROOT
set -euo pipefail
root=$(realpath "${1:?usage: tests/deploy/volume-in-root.sh ROOT}")
# The daemons and the mounts end with the first process of these namespaces.
[ $$ = 1 ] || exec unshare --net --mount --pid --fork --kill-child --mount-proc "$0" "$root"
. "$(dirname "$0")/../lib.sh"

ip link set lo up
mkdir -p "$root"/{dev,proc,sys,test}
mount -t proc proc "$root/proc"
mount -t sysfs -o ro sysfs "$root/sys"
mount -t tmpfs dev "$root/dev"
cp --archive /dev/{null,urandom} "$root/dev"
work=$root/test
show_logs() { tail_logs 10 "$work"/cluster/*.log; }
inside() { env -i PATH=/usr/bin HOME=/test UBS_IDENTITY=none UBS_METAD="${UBS_METAD:-}" "$(command -v chroot)" "$root" "$@"; }
dev() { inside ubsctl dev "$@" --dir /test/cluster --timeout 300; }
ctl() { inside ubsctl "$@" --timeout 300; }

unset UBS_METAD
dev up --metads 1 --store-bytes 128MiB || fail "the cluster did not start"
export_metad dev status
head -c 8M /dev/urandom > "$work/written"
ctl volume create data --size 8MiB --wait
uri=$(ctl volume attach data --on dev --via nbd --wait)
# The socket's path from outside the chroot would be too long.
cd "$root"
uri=${uri/socket=/socket=.}
qemu-img convert -n -t writeback -f raw -O raw "$work/written" "$uri"
qemu-img compare -f raw -F raw "$work/written" "$uri" || fail "clientd returns other data than it was given"
ctl volume detach data --wait

uuid=$(ctl volume show data -o json | field id)
dev down
stores=("$work"/cluster/storaged*/store.img)
inside ubs-rescue export "$uuid" --to /test/rescued --from "${stores[@]#"$root"}"
cmp "$work/written" "$work/rescued" || fail "the stores do not contain the data"
echo "the programs in $root serve a volume"
