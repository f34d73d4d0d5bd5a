#!/bin/sh
# Tests the life cycle of a Kubernetes claim: write, snapshot, delete, restore to a larger size, clone, and grow while
# mounted. It also covers block mode, xfs, single-pod access, read-only access and two concurrent claims. The changed
# blocks must match `snapshot diff`. All reads return the right data, and no volume remains at the end.
# vm: cluster build=ubs-csi-controller build=ubs-csi-node build=ubs-csi/play_kubernetes tool=blkid
# vm: file=tests/vm/guest/csi.sh:/usr/lib/ubs/csi.sh
# vm: limit=600
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh
. /usr/lib/ubs/csi.sh

modprobe xfs
stores=1 # two would take longer to start
new_cluster --metads 1
csi_up
fill() { # fill PATH MIB: sets $sum
    dd if=/dev/urandom of="$1" bs=1M count="$2" conv=fsync 2> /dev/null || fail "write of $1"
    sum=$(head -c $(($2 << 20)) "$1" | sha256sum)
}

# Merges adjacent ranges.
merge() { awk 'NR > 1 && $1 == end {end += $2; next} NR > 1 {print begin, end - begin} {begin = $1; end = $1 + $2} END {if (NR) print begin, end - begin}'; }

say "a claim is written and snapshotted"
kube claim data 64
volume=$said
kube up "$volume" a --alone
path=$said
kube_refuses "ReadWriteOncePod" up "$volume" b --alone --staged
kube stats "$volume" a
same "its size and state" "$(df -B1 "$path" | awk 'END {print $2}') healthy" "$said"
fill "$path/file" 8
first=$sum
kube snapshot "$volume" s1
s1=$said
fill "$path/other" 3
kube snapshot "$volume" s2
s2=$said
kube changes "$s2" --since "$s1"
same "changed blocks" "$(ubsctl snapshot diff data@s2 --since s1 -o name)" "$(printf '%s\n' "$said" | merge)"
kube changes "$s1"
same "allocated blocks" "$(ubsctl snapshot diff data@s1 -o name)" "$(printf '%s\n' "$said" | merge)"

say "the claim is deleted but its snapshots remain; one is restored to a larger volume"
kube down "$volume" a
kube delete "$volume"
kube volumes
same "volumes" "" "$said"
kube claim restored 96 --from "$s1"
restored=$said
kube up "$restored" b --read-only
path=$said
same "the restored file" "$first" "$(sha256sum < "$path/file")"
[ ! -e "$path/other" ] || fail "the snapshot contains later writes"
[ "$(size_of "$path")" -gt 75 ] || fail "the file system is smaller than its volume"
refuses "a write by a read-only pod" touch "$path/new"

say "a clone of that volume, which grows while it is mounted"
kube claim copy 96 --from "$restored"
copy=$said
kube up "$copy" c
path=$said
same "the copied file" "$first" "$(sha256sum < "$path/file")"
kube grow "$copy" c 160
fallocate -l 90M "$path/more" || fail "the file system has not grown"

say "two concurrent claims, a block device and an xfs, and a group snapshot of both"
play_kubernetes claim raw 32 --block > /tmp/raw &
one=$!
play_kubernetes claim xfs 320 > /tmp/xfs || fail "a concurrent claim"
ends $one 0 "a concurrent claim"
raw=$(cat /tmp/raw) xfs=$(cat /tmp/xfs)
kube up "$raw" d --block
fill "$said" 8
kube up "$xfs" f --fs xfs
mount | grep -q "$said type xfs" || fail "no xfs at $said"
kube group both "$raw" "$xfs"
group=$said
same "snapshots of the group" 2 "$(printf '%s\n' "$group" | wc -l)"
kube down "$raw" d
kube up "$raw" e --block
same "the device" "$sum" "$(head -c 8m "$said" | sha256sum)"

say "nothing is left"
kube down "$restored" b
kube down "$copy" c
kube down "$raw" e
kube down "$xfs" f
for one in $restored $copy $raw $xfs; do kube delete "$one"; done
for one in $s1 $s2 $group; do kube delete-snapshot "$one"; done
wait_for 60 "all volumes to be deleted" no_volumes
! mount | grep -q "/dev/$device_prefix" || fail "something is mounted"
csi_down
cluster_down
