#!/bin/sh
# One of a server's two disks hangs and completes no requests. The volume on it continues with its other replicas. The
# volume on the other disk is unaffected and loses no replica. When the disk responds again, both volumes become fully
# replicated.
# UBS_TEST_STUCK_SECONDS: how long the disk hangs.
# vm: build=metad build=storaged build=clientd build=ubsctl build=ubs-verify mem=3G limit=1200 tool=dmsetup
# vm: disk=4G,serial=cluster disk=384M,serial=stuck file=tests/vm/guest/cluster.sh:/usr/lib/ubs/cluster.sh
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

seconds=${UBS_TEST_STUCK_SECONDS:-40}
export DM_DISABLE_UDEV=1
modprobe dm-mod
new_cluster --metads 1
below=$(readlink -f /dev/disk/by-serial/stuck)
dmsetup create disk --table "0 $(blockdev --getsz "$below") linear $below 0"
ubsctl dev stop --dir $dir storaged2 > /dev/null
dd if=$dir/storaged2/store.img of=/dev/mapper/disk bs=1M conv=fsync 2> /dev/null
ln -sf /dev/mapper/disk $dir/storaged2/store.img
ubsctl dev start --dir $dir storaged2 > /dev/null

# On every server, the two volumes are on different disks.
for v in v1 v2; do
    made() { ubsctl volume create $v --size 64MiB --replicas 3 --wait; }
    wait_for 300 "three servers to report" made
done
attach v2 dev
dev2=$dev
attach v1 dev
uuid=$(ubsctl store show $dir/storaged2/store.img -o json | field uuid)
stuck=$(ubsctl store ls -o json | awk -v uuid="$uuid" -F'[:,]' '/"id"/ {id = $2 + 0} index($0, uuid) {print id}')
is_on() { ubsctl volume show "$1" -o json | grep -q "\"store\": $2,\{0,1\}\$"; }
set -- v1 v2
is_on v1 "$stuck" || { set -- v2 v1; between=$dev dev=$dev2 dev2=$between; }
is_on "$1" "$stuck" || fail "store-$stuck is in neither volume"
is_on "$2" "$stuck" && fail "store-$stuck is in both volumes"

ubs-verify run $dev2 --journal /tmp/j2 --fresh --rate 50 --depth 4 > /tmp/verify2.out 2>&1 &
beside=$!
ubs-verify run $dev --journal /tmp/j1 --fresh --rate 50 --depth 4 > /tmp/verify1.out 2>&1 &
verify=$!
moves "the beginning" 180

say "the disk is stuck"
dmsetup suspend --noflush --nolockfs disk
without() { state_is "$1" degraded; }
wait_for 60 "$1 to continue without the disk" without "$1"
moves "the disk is stuck" 60
until=$(($(cut -d. -f1 /proc/uptime) + seconds))
while [ "$(cut -d. -f1 /proc/uptime)" -lt $until ]; do
    state_is "$2" online || fail "$2 has lost its replica on the healthy disk"
    sleep 1
done
ubsctl store ls | grep storaged2
dev1=$dev dev=$dev2
moves "the other disk is stuck" 60
dev=$dev1

say "the disk responds again"
dmsetup resume disk
whole() { state_is "$1" online; }
wait_for 300 "$1 to be fully replicated" whole "$1"
kill -TERM $verify $beside
ends $verify 0 "the load"
ends $beside 0 "the load on the other volume"
for v in v1 v2; do ubsctl volume detach $v --wait > /dev/null || fail "detach $v"; done
same_replicas v1 v2
cluster_down
dmsetup remove disk
