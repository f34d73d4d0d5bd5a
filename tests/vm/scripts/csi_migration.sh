#!/bin/sh
# Publishes a migratable block claim on two nodes, as KubeVirt does in a live migration. Each node reads what the other
# has written, and only the first one formats an encrypted volume.
# vm: cluster build=ubs-csi-controller build=ubs-csi-node build=ubs-csi/play_kubernetes tool=blkid tool=cryptsetup
# vm: module=dm-crypt module=xts file=tests/vm/guest/csi.sh:/usr/lib/ubs/csi.sh
# vm: alone limit=900 tool=dd
# shellcheck disable=SC2154 # cluster.sh and csi.sh set dir, node, said and second
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh
. /usr/lib/ubs/csi.sh

on_target() { kube --node /run/target.sock --dir /var/lib/target "$@"; }
# passes FROM TO: writes a block to one device, and reads it from the other.
passes() {
    head -c 4096 /dev/urandom > /tmp/written
    dd if=/tmp/written of="$1" bs=4k oflag=direct conv=notrunc,nocreat status=none || fail "write to $1"
    holds_the_write "$2"
}
holds_the_write() {
    dd if="$1" of=/tmp/read bs=4k count=1 iflag=direct status=none || fail "read from $1"
    cmp /tmp/written /tmp/read || fail "$1 lacks the last write"
}

modprobe -a ecb xts
modprobe dm-crypt
cheap_keys /tmp/bin
export PATH="/tmp/bin:$PATH" KUBE_MIGRATABLE=true
new_cluster --metads 1
second_host target
wait_for 60 "the second host" test -S "$dir/target/run/host.sock"
node_up target
target_node=$node
wait_for 60 "the second node plugin" test -S /run/target.sock
csi_up

say "both nodes use the claim, and the target keeps it"
kube claim plain 64 --block
volume=$said
kube up "$volume" a --block
source=$said
passes "$source" "$source"
on_target up "$volume" b --block
target=$said
holds_the_write "$target"
passes "$target" "$source"
passes "$source" "$target"
kube down "$volume" a
holds_the_write "$target"
on_target down "$volume" b
kube delete "$volume"

say "the target opens an encrypted claim without formatting it"
export KUBE_KEY=secret-passphrase
kube claim safe 64 --block
volume=$said
kube up "$volume" a --block
passes "$said" "$said"
# Both nodes share this kernel, and their mappings have the same name. So the source closes its own, and stays attached.
kube down "$volume" a --staged
cryptsetup close "ublkstor-$(ubsctl volume show safe -o json | field id)"
on_target up "$volume" b --block
holds_the_write "$said"
[ "$(ubsctl volume show safe -o json | field switchovers)" -ge 1 ] || fail "the claim is not on two nodes"
same "calls of luksFormat" 1 "$(grep -c luksFormat /tmp/arguments)"
on_target down "$volume" b
kube detach "$volume" ""
kube delete "$volume"

wait_for 60 "all volumes to be deleted" no_volumes
kill "$target_node" "$second"
wait "$target_node" "$second"
csi_down
cluster_down
