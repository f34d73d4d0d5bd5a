#!/bin/sh
# Tests encrypted volumes. Data is encrypted before it leaves the node, and the key appears in no log or argument list.
# The volumes grow while in use, survive a move to another device, and are restored with the same key. No mapping stays
# open. A wrong or missing key is refused and changes nothing.
# vm: cluster build=ubs-csi-controller build=ubs-csi-node build=ubs-csi/play_kubernetes tool=blkid tool=cryptsetup
# vm: module=dm-crypt module=xts file=tests/vm/guest/csi.sh:/usr/lib/ubs/csi.sh
# vm: limit=900
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh
. /usr/lib/ubs/csi.sh

modprobe -a ecb xts
modprobe dm-crypt
cheap_keys /tmp/bin
export PATH=/tmp/bin:$PATH
stores=1
new_cluster --metads 1
csi_up
export KUBE_KEY=secret-passphrase
device_of() { ubsctl volume show "$1" -o json | field device; }
is_open() { cat /sys/block/dm-*/dm/name 2> /dev/null | grep -q ublkstor-; }

say "the underlying device contains no plaintext"
kube claim safe 64
volume=$said
kube up "$volume" a
path=$said
head -c 8m /dev/urandom > "$path/file"
echo READ-BY-PODS-ONLY > "$path/note"
sync
sum=$(sha256sum < "$path/file")
dev=$(device_of safe)
same "the format of the device" crypto_LUKS "$(blkid -p -s TYPE -o value "$dev")"
! grep -q READ-BY-PODS-ONLY "$dev" || fail "the pod's data is on the device in plaintext"

say "it grows while it is mounted"
kube grow "$volume" a 96
[ "$(size_of "$path")" -gt 65 ] || fail "the file system has not grown"

say "an operator detaches the volume; the next pod gets a new device and no stale mapping"
ubsctl volume force-detach safe --yes
kube down "$volume" a --staged
kube up "$volume" b --staged
same "the host of the volume" dev "$(ubsctl volume show safe -o json | field attachedOn)"
same "the file" "$sum" "$(sha256sum < "$said/file")"
same "mappings" 1 "$(cat /sys/block/dm-*/dm/name | grep -c ublkstor-)"

say "a wrong key, and a missing key"
kube down "$volume" b
! is_open || fail "it is still open"
(KUBE_KEY=wrong; kube_refuses "does not open" up "$volume" a)
kube detach "$volume" ""
(unset KUBE_KEY; kube_refuses "node-stage-secret-name" up "$volume" a)
kube detach "$volume" ""

say "a snapshot has the same key"
kube snapshot "$volume" s
snapshot=$said
(unset KUBE_KEY; kube_refuses "encrypted" claim plain 128 --from "$snapshot")
kube claim restored 128 --from "$snapshot"
restored=$said
kube up "$restored" b
same "the restored file" "$sum" "$(sha256sum < "$said/file")"
[ "$(size_of "$said")" -gt 95 ] || fail "the file system is smaller than its volume"
kube down "$restored" b

say "a device"
kube claim raw 32 --block
raw=$said
kube up "$raw" c --block
path=$said
head -c 8m /dev/urandom | dd of="$path" bs=1M conv=fsync 2> /dev/null || fail "write of $path"
sum=$(head -c 8m "$path" | sha256sum)
kube grow "$raw" c 48 --block
same "its size" $((32 << 20)) "$(blockdev --getsize64 "$path")"
kube down "$raw" c
kube up "$raw" d --block
same "the device" "$sum" "$(head -c 8m "$said" | sha256sum)"
kube down "$raw" d

say "nothing is left"
! is_open || fail "something is still open"
for log in /tmp/arguments /tmp/node.log /tmp/controller.log; do ! grep -q "$KUBE_KEY" $log || fail "the key is in $log"; done
grep -q luksFormat /tmp/arguments || fail "the arguments were not recorded"
for one in $volume $restored $raw; do kube delete "$one"; done
kube delete-snapshot "$snapshot"
wait_for 60 "all volumes to be deleted" no_volumes
csi_down
cluster_down
