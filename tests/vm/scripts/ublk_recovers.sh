#!/bin/sh
# A disk's server is killed with SIGKILL while fio has requests in flight. The next server takes over the disk, and fio
# sees no error and no wrong data. A takeover of a disk that is still served, or that does not exist, is refused.
# vm: build=ublk/ram_disk build=ublk/ublk_admin tool=e2fsck mem=2G limit=300
. /usr/lib/ubs/prelude.sh

modprobe ublk_drv
out=/tmp/ram_disk.out
: > $out
ram_disk --size-mib 128 --delay-us 2000 --protect > $out 2>&1 &
pid=$!
wait_for 30 "the disk" grep -q '^live ' $out
dev=$(sed -n 's/^live //p' $out)
id=${dev##*/ublkb}

# With --time_based or a range of block sizes, fio would accept the data of an earlier pass.
fio --filename=$dev --rw=randwrite --direct=1 --ioengine=libaio --iodepth=16 --verify=crc32c --verify_fatal=1 \
    --verify_backlog=64 --loops=1000000 --trigger-file=/tmp/stop --group_reporting --eta=never \
    --name=small --bs=4k --size=4M --name=large --bs=64k --offset=4M --size=32M > /tmp/fio.out 2>&1 &
fio=$!
inflight() { awk '{print $1 + $2}' /sys/block/ublkb$id/inflight; }
busy() { [ "$(inflight)" -ge 8 ]; }

for round in 1 2 3; do
    wait_for 30 "load" busy
    kill -9 $pid
    wait $pid 2> /dev/null || true
    say "round $round: killed with $(inflight) requests in flight"
    [ -b $dev ] || fail "$dev is gone"
    : > $out
    ram_disk --recover $id --delay-us 2000 --protect > $out 2>&1 &
    pid=$!
    wait_for 60 "recovery" grep -q '^live ' $out
done

say "the next servers are killed during their recovery"
wait_for 30 "load" busy
kill -9 $pid
wait $pid 2> /dev/null || true
ublk_admin begin $id
for delay in 0.05 0.08 0.11 0.14 0.17 0.2; do
    ram_disk --recover $id --delay-us 2000 --protect > $out 2>&1 &
    pid=$!
    sleep $delay
    kill -9 $pid
    wait $pid 2> /dev/null || true
    ublk_admin begin $id
done
: > $out
ram_disk --recover $id --delay-us 2000 --protect > $out 2>&1 &
pid=$!
wait_for 60 "recovery" grep -q '^live ' $out
wait_for 30 "load" busy
touch /tmp/stop
wait $fio || { cat /tmp/fio.out; fail "fio failed"; }
grep -E 'err=|IOPS=' /tmp/fio.out
grep -q 'err= 0' /tmp/fio.out || fail "fio saw errors"

say "a second server cannot take over a disk that is being served"
start=$(cut -d. -f1 /proc/uptime)
refuses "a takeover of a served disk" ram_disk --recover $id
grep -q "still served by process $pid" /tmp/refuses.out || fail "$(cat /tmp/refuses.out)"
say "refused after $(($(cut -d. -f1 /proc/uptime) - start)) s"

say "a device that does not exist cannot be recovered"
refuses "a takeover of a missing device" ram_disk --recover 55
grep -q "no such device" /tmp/refuses.out || fail "$(cat /tmp/refuses.out)"

say "a file system survives a kill"
mkfs.ext4 -q -F $dev
mkdir -p /mnt/ram
mount $dev /mnt/ram
dd if=/dev/urandom of=/tmp/plain bs=1M count=16 2> /dev/null
cp /tmp/plain /mnt/ram/copy
kill -9 $pid
wait $pid 2> /dev/null || true
sync &
sync=$!
: > $out
ram_disk --recover $id --protect > $out 2>&1 &
pid=$!
wait_for 60 "recovery" grep -q '^live ' $out
wait $sync
same "mounts of its own disk in the server's namespace" 0 "$(grep -c /mnt/ram /proc/$pid/mountinfo)"
echo 3 > /proc/sys/vm/drop_caches
cmp /tmp/plain /mnt/ram/copy || fail "the copy differs"
umount /mnt/ram
e2fsck -fn $dev > /tmp/fsck.out 2>&1 || fail "$(cat /tmp/fsck.out)"

kill -TERM $pid
wait $pid || fail "exit code $?: $(cat $out)"
[ ! -e $dev ] || fail "$dev is still there"
rm -f /dev/shm/ublk-ram
