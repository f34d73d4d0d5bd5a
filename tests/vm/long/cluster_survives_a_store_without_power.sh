#!/bin/sh
# One of three stores loses power, and with it all unflushed writes, under a load that verifies every block. The load
# must see no IO error and no wrong data. The store returns either immediately or after its removal from the in-sync
# set. At the end, all replicas are identical.
# The store is on a drive with a volatile cache: a loop device, whose writes stay in the page cache of the underlying
# device until a flush. The underlying device is a device-mapper target. To cut the power, the test makes it fail all IO
# and removes the loop device, which discards the cached writes.
# UBS_TEST_CUTS: the minimum number of power cuts.
# vm: build=metad build=storaged build=clientd build=ubsctl build=ubs-verify mem=3G limit=1800 tool=dmsetup
# vm: disk=4G,serial=cluster disk=384M,serial=platter file=tests/vm/guest/cluster.sh:/usr/lib/ubs/cluster.sh
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

cuts=${UBS_TEST_CUTS:-2}
drive=/dev/loop7
export DM_DISABLE_UDEV=1
only_flushes_write
modprobe dm-mod
modprobe loop
below=$(readlink -f /dev/disk/by-serial/platter)
sectors=$(blockdev --getsz "$below")
[ -b $drive ] || mknod $drive b 7 7

platter() { # platter TABLE: loads this device-mapper table
    dmsetup load platter --table "0 $sectors $1"
    dmsetup suspend --noflush --nolockfs platter
    dmsetup resume platter
}
no_drive() { ! losetup $drive; }
view() { head -c 33554432 $drive | md5sum; } # where the first extents are
cut_power() { # sets $lost to 1 if data was lost
    ubsctl dev kill --dir $dir storaged2 > /dev/null
    before=$(view)
    platter error
    losetup -d $drive
    wait_for 30 "$drive to disappear" no_drive
    platter "linear $below 0"
    losetup $drive /dev/mapper/platter
    blockdev --flushbufs $drive
    lost=0
    [ "$before" = "$(view)" ] || lost=1
}

stores=1 # the test inspects the store's file
new_cluster --metads 1
dmsetup create platter --table "0 $sectors linear $below 0"
losetup $drive /dev/mapper/platter
ubsctl dev stop --dir $dir storaged2 > /dev/null
same "bytes of the drive" "$(stat -c %s $dir/storaged2/store.img)" "$(blockdev --getsize64 $drive)"
dd if=$dir/storaged2/store.img of=$drive bs=1M conv=fsync 2> /dev/null
rm $dir/storaged2/store.img
ln -s $drive $dir/storaged2/store.img
ubsctl dev start --dir $dir storaged2 > /dev/null
stores() { ubsctl volume create v1 --size 64MiB --replicas 3 --wait; }
wait_for 300 "three stores to report" stores
attach v1 dev
ubs-verify run $dev --journal /tmp/j --fresh --rate 100 --depth 4 > /tmp/verify.out 2>&1 &
verify=$!
whole() { state_is v1 online; }
degraded() { state_is v1 degraded; }

count=0 round=0
# A cut loses nothing if it follows a flush, so the test adds rounds until one has lost data.
while [ $round -lt "$cuts" ] || { [ $count = 0 ] && [ $round -lt $((cuts + 8)) ]; }; do
    round=$((round + 1))
    moves "the beginning of round $round" 180
    cut_power
    count=$((count + lost))
    if [ $((round % 2)) = 0 ]; then
        wait_for 180 "the removal of its store in round $round" degraded
        moves "the removal of its store in round $round" 180
    fi
    ubsctl dev start --dir $dir storaged2 > /dev/null
    moves "the return of the store in round $round" 180
    wait_for 300 "a fully replicated volume after round $round" whole
    say "round $round: data was lost: $lost"
done
[ $count -gt 0 ] || fail "no power cut lost any data, so the drive has no cache"

say "final verification"
kill -TERM $verify
ends $verify 0 "the load"
cat /tmp/verify.out
ubsctl volume detach v1 --wait || fail "detach"
same_replicas v1
cluster_down
losetup -d $drive
dmsetup remove platter
