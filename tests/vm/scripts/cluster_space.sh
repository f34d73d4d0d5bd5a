#!/bin/sh
# Tests space management end to end. Space that ext4 and xfs trim is freed in the stores, and on the device under one of
# them. Both file systems grow with their volume while mounted. A volume cannot shrink. The replicas stay identical.
# vm: cluster limit=600
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

stores=1 # the test inspects the store's file
# An emulated store can exceed the default deadlines, and a resilvered replica would then occupy less space than expected.
export UBS_CLIENTD__VOLUME__SLOW_MS=30000 UBS_CLIENTD__PATHS__COMMAND_DEADLINE_MS=30000
new_cluster

# The store of storaged2 is on a device that supports trim: a loop device over a sparse file.
home=$dir/storaged2
ubsctl dev stop --dir $dir storaged2 > /dev/null
cp --sparse=always $home/store.img $home/medium.img
rm $home/store.img
modprobe loop
drive=$(losetup --find --show $home/medium.img)
ln -s "$drive" $home/store.img
ubsctl dev start --dir $dir storaged2 > /dev/null
wait_for 90 "three stores" ubsctl volume create ext4 --size 96MiB --dry-run
on_medium() { echo $(($(stat -c %b $home/medium.img) * 512)); }
below() { [ "$(on_medium)" -lt "$1" ]; }
no_drive() { ! losetup "$drive"; }
blank=$(on_medium)

more() { [ "$(reported)" -ge "$1" ]; }
less() { [ "$(reported)" -lt "$1" ]; }
mkdir -p /mnt/v

# trims KIND SIZE: 40 MB are written, removed and trimmed.
trims() {
    ubsctl volume create $1 --size $2 --replicas 3 --wait
    attach $1 dev
    mkfs.$1 $dev > /tmp/mkfs.out 2>&1 || { cat /tmp/mkfs.out; fail "mkfs.$1"; }
    mount $dev /mnt/v
    sync
    count_used
    _empty=$used
    dd if=/dev/urandom of=/mnt/v/file bs=1M count=40 conv=fsync 2> /dev/null
    wait_for 60 "the report of 3 x 40 MB" more $((_empty + 3 * 40000000))
    count_used
    _full=$used
    _medium=$(on_medium)
    rm /mnt/v/file
    sync
    fstrim /mnt/v || fail "fstrim"
    wait_for 60 "the stores to free the space that $1 trimmed" less $((_full - 3 * 38000000))
    # The store trims only space whose release is durable, which takes another flush.
    echo > /mnt/v/next
    sync
    wait_for 60 "the device to free the space that $1 trimmed" below $((_medium - 38000000))
    say "$1: $_empty bytes in use, $_full with a file, $(reported) after fstrim; on the device $_medium, then $(on_medium)"
}

refuses "checking a store that is in use" ubsctl store fsck "$drive"
grep -q "in use by a running store" /tmp/refuses.out || { cat /tmp/refuses.out; fail "unexpected output from fsck"; }
say "ext4"
trims ext4 96MiB
say "growth while it is mounted"
dd if=/dev/urandom of=/mnt/v/kept bs=1M count=20 conv=fsync 2> /dev/null
sum=$(sha256sum < /mnt/v/kept)
refuses "shrinking the volume" ubsctl volume grow ext4 --size 64MiB
ubsctl dev kill --dir $dir storaged3 > /dev/null
ubsctl volume grow ext4 --size 160MiB
size_is() { # size_is MIB
    [ "$(cat /sys/block/${dev##*/}/size)" = $(($1 * 2048)) ]
}
wait_for 60 "the larger device, without storaged3" size_is 160
ubsctl dev start --dir $dir storaged3 > /dev/null
resize2fs $dev > /tmp/resize.out 2>&1 || { cat /tmp/resize.out; fail "resize2fs"; }
dd if=/dev/urandom of=/mnt/v/more bs=1M count=90 conv=fsync 2> /dev/null || fail "there is no space in the grown file system"
same "the earlier data" "$sum" "$(sha256sum < /mnt/v/kept)"
whole() { state_is ext4 online; }
wait_for 90 "a fully replicated volume" whole
umount /mnt/v
ubsctl volume detach ext4 --wait || fail "detach"
same_replicas ext4
for one in 1 2 3; do ubsctl dev start --dir $dir storaged$one > /dev/null; done
attach ext4 dev
mount $dev /mnt/v
same "the earlier data, after another attach" "$sum" "$(sha256sum < /mnt/v/kept)"
umount /mnt/v
ubsctl volume detach ext4 --wait || fail "detach"
ubsctl volume delete ext4 --yes --wait || fail "deletion"
# All space is freed except the store's metadata and the 1/32 that it keeps for reuse.
wait_for 60 "the device to free the space of the volume" below $((blank + 24000000))

say "xfs"
modprobe xfs
trims xfs 320MiB
say "growth while it is mounted"
blocks() { stat -f -c %b /mnt/v; }
before=$(blocks)
ubsctl volume grow xfs --size 400MiB --wait
wait_for 60 "the larger device" size_is 400
xfs_growfs /mnt/v > /tmp/grow.out 2>&1 || { cat /tmp/grow.out; fail "xfs_growfs"; }
same "blocks of 4 KiB that xfs has gained" $((80 * 256)) $(($(blocks) - before))
# xfs spreads directories over its allocation groups, one of which is new.
for one in 1 2 3 4 5; do
    mkdir /mnt/v/$one
    dd if=/dev/urandom of=/mnt/v/$one/file bs=1M count=1 conv=fsync 2> /dev/null || fail "a write to the grown file system"
done
sum=$(cat /mnt/v/*/file | sha256sum)
umount /mnt/v
ubsctl volume detach xfs --wait || fail "detach"
attach xfs dev
mount $dev /mnt/v
same "what was written after the growth, after another attach" "$sum" "$(cat /mnt/v/*/file | sha256sum)"
umount /mnt/v
ubsctl volume detach xfs --wait || fail "detach"
ubsctl meta fsck
ubsctl dev stop --dir $dir storaged2 > /dev/null
losetup -d "$drive"
wait_for 30 "$drive to disappear" no_drive
cluster_down
