#!/bin/sh
# /dev/nbdN is not detached while it is open. It fails instead of hanging or continuing when unflushed writes were lost,
# when the volume was taken away, and at a shutdown. Another program's device is left alone, and nbd-client can mount a
# volume with 4096-byte sectors.
# vm: cluster tool=nbd-client limit=900
# shellcheck disable=SC2034,SC2154 # the sourced files read $stores and $UBS_TEST_DRIVER, and set $dir and $dev
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

stores=1 UBS_TEST_DRIVER=nbd
new_cluster --metads 1 --storageds 1
# The daemons must not inherit the descriptor with which this script holds a device open.
daemon() { ubsctl dev "$1" --dir "$dir" "$2" > /dev/null 5<&-; }
explains() { ubsctl volume explain v | grep -q "$1"; }
read_block() { dd if="$1" of=/dev/null bs=4k count=1 iflag=direct 2> /dev/null; }
has_new_device() { dev=$(ubsctl volume show v -o json | field device) && [ -b "$dev" ] && [ "$dev" != "$old" ]; }
# Kills clientd while the device is open and has an unflushed write, and starts a read, which waits.
orphan_device() {
    old=$dev
    exec 5< "$old"
    dd if=/dev/urandom of="$old" bs=4k seek=100 count=1 oflag=direct 2> /dev/null
    daemon kill clientd
    read_block "$old" 5<&- &
    reader=$!
}
read_fails() {
    began=$(uptime_ms)
    ! wait $reader || fail "the waiting read has succeeded"
    echo "the waiting read failed after $(($(uptime_ms) - began)) ms"
}
# The volume gets a new device. The old one stays failed, also after another restart.
is_replaced() {
    wait_for 120 "a new device" has_new_device
    daemon kill clientd
    daemon start clientd
    read_block "$dev" || fail "the new device does not work"
    ! read_block "$old" || fail "the old device works again"
    exec 5<&-
    wait_for 20 "the removal of $old" test ! -e "$old"
}
for name in v plain; do ubsctl volume create $name --size 32MiB --replicas 1 --wait --timeout 60; done

say "nbd-client, with its default of 512-byte blocks"
ubsctl volume attach plain --on dev --via nbd --wait --timeout 60
nbd-client -unix "$dir/clientd/run/nbd.sock" -N plain /dev/nbd0
mkdir -p /mnt/plain
mkfs.ext4 -q -F -b 1024 /dev/nbd0
mount /dev/nbd0 /mnt/plain
cp /bin/busybox /mnt/plain
umount /mnt/plain
e2fsck -fn /dev/nbd0 > /dev/null || fail "the file system is corrupt"

say "a device beside it, which is not offered on the socket"
attach v dev
same "the device" /dev/nbd16 "$dev"
queue=/sys/block/nbd16/queue
same "the queue" "4096 write back 1 128" "$(cd $queue && cat logical_block_size write_cache fua max_sectors_kb | xargs)"
refuses "a second client" nbd-client -unix "$dir/clientd/run/nbd.sock" -N v /dev/nbd5
head -c 1m /dev/urandom | dd of="$dev" conv=fsync 2> /dev/null
blkdiscard -f "$dev"
same "discarded data" "$(head -c 1m /dev/zero | md5sum)" "$(head -c 1m "$dev" | md5sum)"

say "large reads and writes that take longer than the kernel's timer do not deadlock"
echo 10 > $queue/io_timeout
fio --name=mixed --thread --filename="$dev" --rw=randrw --rwmixread=80 --bs=128k --direct=1 --ioengine=libaio \
    --iodepth=64 --numjobs=3 --eta=never > /tmp/verify.out 2>&1 &
ends $! 0 fio

say "a detach waits for the last user, whose buffered write survives, and the next attach finds a partition"
{
    head -c 450 /dev/zero
    printf '\203\0\0\0\0\1\0\0\0\1\0\0' # a Linux partition of 256 sectors, from sector 256
    head -c 48 /dev/zero
    printf '\125\252'
} > "$dev"
exec 5<> "$dev"
ubsctl volume detach v > /dev/null
wait_for 60 "the refusal" explains "$dev is in use"
echo buffered >&5
exec 5<&-
wait_for 90 "the detach" state_is v detached
wait_for 20 "the removal of $dev" test ! -e "$dev"
read_block /dev/nbd0 || fail "the other program's device has failed"
nbd-client -d /dev/nbd0
ubsctl volume detach plain --wait --timeout 60
attach v dev
[ -b "${dev}p1" ] || fail "the partition is missing"
same "the write" buffered "$(head -n 1 "$dev")"

say "the only replica loses unflushed writes while clientd is down"
orphan_device
daemon kill storaged1
daemon start storaged1
daemon start clientd
read_fails
is_replaced

say "the volume is detached by force and attached again while clientd is down"
orphan_device
ubsctl volume force-detach v --yes
ubsctl volume attach v --on dev
daemon start clientd
read_fails
is_replaced

say "a shutdown"
orphan_device
mkdir -p /tmp/stopping
printf '#!/bin/sh\necho stopping\n' > /tmp/stopping/systemctl
chmod +x /tmp/stopping/systemctl
PATH=/tmp/stopping:$PATH clientd --config "$dir/clientd.toml" --after-stop 5<&-
read_fails
daemon start clientd
is_replaced

say "an operator disconnects the device"
old=$dev
exec 5< "$old"
nbd-client -d "$old"
is_replaced
ubsctl volume detach v --wait --timeout 60 || fail "detach"
cluster_down
