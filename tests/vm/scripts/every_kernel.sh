#!/bin/sh
# What must work on every supported kernel: attach, IO, a restart of clientd, the reopening of a failed store, detach,
# and NBD clients that wait for the server to close their connection.
# vm: build=metad build=storaged build=clientd build=ubsctl mem=2G limit=600 alone
# vm: tool=dmsetup tool=nbdinfo tool=nbdcopy
# vm: disk=2G,serial=cluster disk=384M,serial=store file=tests/vm/guest/cluster.sh:/usr/lib/ubs/cluster.sh
# shellcheck disable=SC2034,SC2154 # cluster.sh reads $stores, and sets $dir and $dev
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

say "Linux $(uname -r)"
export DM_DISABLE_UDEV=1
modprobe -a dm-mod nbd
stores=1
new_cluster --metads 1 --storageds 1

# The store moves to a block device, which storaged claims exclusively.
below=$(readlink -f /dev/disk/by-serial/store)
sectors=$(blockdev --getsz "$below")
set_disk() { dmsetup load disk --table "0 $sectors $1" && dmsetup resume --noflush --nolockfs disk; }
dmsetup create disk --table "0 $sectors linear $below 0"
ubsctl dev stop --dir "$dir" storaged1 > /dev/null
dd if="$dir/storaged1/store.img" of=/dev/mapper/disk bs=8M iflag=direct oflag=direct 2> /dev/null
ln -sf /dev/mapper/disk "$dir/storaged1/store.img"
ubsctl dev start --dir "$dir" storaged1 > /dev/null

# As in the packaged configuration, clientd chooses the driver itself.
export UBS_CLIENTD__NBD__DEVICES=true UBS_CLIENTD__UBLK__ENABLED=true
restart_clientd() { ubsctl dev kill --dir "$dir" clientd && ubsctl dev start --dir "$dir" clientd; }
restart_clientd > /dev/null
store_is() { ubsctl store ls | grep -qw "$1"; }
wait_for 60 "the store" store_is online

say "attach and IO"
ubsctl volume create v --size 8MiB --replicas 1 --wait --timeout 60 || fail "create"
attach v dev
same "the kind of device" "/dev/$device_prefix" "${dev%%[0-9]*}"
head -c 8m /dev/urandom > /tmp/data
write_half() { dd if=/tmp/data of="$dev" bs=1M skip="$1" seek="$1" count=4 oflag=direct conv=fsync 2> /dev/null; }
write_half 0 || fail "write"

say "clientd restarts"
exec 5< "$dev"
restart_clientd > /dev/null 5<&-
same "the data" "$(head -c 1m /tmp/data | md5sum)" "$(head -c 1m <&5 | md5sum)"
exec 5<&-
dd if=/dev/null of="$dev" conv=fsync 2> /dev/null || fail "flush"

say "the disk fails briefly, and its store reopens"
ubsctl volume detach v --wait --timeout 60 || fail "detach"
set_disk error
ubsctl volume attach v --on dev > /dev/null
wait_for 60 "the store to be faulted" store_is faulted
set_disk "linear $below 0"
wait_for 60 "the store to reopen" store_is online
attach v dev
write_half 4 || fail "write after the store has reopened"
ubsctl volume detach v --wait --timeout 60 || fail "detach"

say "NBD clients end"
uri=$(ubsctl volume attach v --on dev --via nbd --wait --timeout 60) || fail "export"
timeout 60 nbdinfo --size "$uri" || fail "nbdinfo"
timeout 60 nbdcopy "$uri" /tmp/copy || fail "nbdcopy"
same "the data" "$(md5sum < /tmp/data)" "$(md5sum < /tmp/copy)"
ubsctl volume detach v --wait --timeout 60 || fail "detach"
cluster_down
dmsetup remove disk
