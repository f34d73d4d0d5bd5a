#!/bin/sh
# A store device has the properties of its disk, passes on all requests, injects faults, and is removed cleanly.
# vm: build=ubs-rescue limit=600 disk=64M,serial=disk,block=4096 alone
# vm: file=tests/vm/guest/rescue.sh:/usr/lib/ubs/rescue.sh
# shellcheck disable=SC2154
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/rescue.sh

queue() { cat "/sys/block/${1##*/}/queue/$2"; }
same_properties() {
    for property in logical_block_size physical_block_size write_cache discard_granularity; do
        same "$property" "$(queue "$1" $property)" "$(queue "$device" $property)"
    done
    same "the size" "$(blockdev --getsize64 "$1")" "$(blockdev --getsize64 "$device")"
}
# Fields 12 and 16 of a device's statistics count its discards and flushes.
count() { awk -v field="$2" '{print $field}' "/sys/block/${1##*/}/stat"; }
metric() { wget -q -O - http://127.0.0.1:9704/metrics | grep -F "ubs_store_device_$1 " | cut -d' ' -f2; }
write_block() { dd if=/dev/urandom of="$device" bs=4k count=1 oflag=direct "$@" 2> /dev/null; }
first_block() { dd if="$1" bs=4k count=1 iflag=direct 2> /dev/null | sha256sum; }

say "refusals"
nvme=$(readlink -f /dev/disk/by-serial/disk)
exits_with 1 "modprobe ublk_drv" ubs-rescue store-device "$nvme"
modprobe ublk_drv
echo 2 > /proc/sys/kernel/io_uring_disabled
exits_with 1 "io_uring_disabled" ubs-rescue store-device "$nvme"
exits_with 1 "io_uring_disabled" ubs-rescue map data --bucket site
echo 0 > /proc/sys/kernel/io_uring_disabled
exits_with 1 "root" chroot --userspec=65534:65534 / ubs-rescue store-device "$nvme"
exits_with 1 "root" chroot --userspec=65534:65534 / ubs-rescue map data --bucket site

say "a disk with 4096-byte blocks, and one without a write cache"
modprobe null_blk nr_devices=1 gb=1 memory_backed=1 discard=1
for disk in "$nvme" /dev/nullb0; do
    start_device plain store-device "$disk"
    same_properties "$disk"
    exits_with 3 "$disk is in use" ubs-rescue store-device "$disk"
    fio_verify "$device" 4M --bsrange=4k-512k
    kill -INT "$server"
    device_ends 0
done

say "flush, FUA, discard and zeroes reach the disk"
modprobe loop
truncate -s 64M /tmp/medium
disk=$(losetup --find --show /tmp/medium)
start_device faulty store-device "$disk" --link /tmp/link --metrics-listen 127.0.0.1:9704 \
    --delay 500 --fail 50 --only writes --faults-off
same_properties "$disk"
same "the link" "$device" "$(readlink /tmp/link)"
before=$(count "$disk" 16)
write_block
same "flushes after a plain write" "$before" "$(count "$disk" 16)"
write_block conv=fsync
same "flushes after fsync" $((before + 1)) "$(count "$disk" 16)"
# The kernel turns a FUA write to a loop device into a write and a flush.
fio --name=fua --filename="$device" --rw=write --bs=4k --size=12k --direct=1 --sync=dsync --ioengine=libaio > /dev/null
same "flushes after three FUA writes" $((before + 4)) "$(count "$disk" 16)"
same "flushes that the device received" 1 "$(metric 'latency_seconds_count{kind="flushes"}')"
before=$(count "$disk" 12)
blkdiscard --force --length 4096 "$device"
same "discards" $((before + 1)) "$(count "$disk" 12)"
write_block
blkdiscard --force --zeroout --length 4096 "$device"
same "a zeroed block" "$(head -c 4096 /dev/zero | sha256sum)" "$(first_block "$disk")"
same "zeroes that the device received" 1 "$(metric 'latency_seconds_count{kind="zeroes"}')"

say "every write is delayed, and every second one fails"
kill -USR1 "$server"
wait_for 30 "the faults" grep -q "faults are on" /tmp/faulty.log
write_block
written=$(first_block "$device")
refuses "a write that must fail" write_block
same "the disk after a failed write" "$written" "$(first_block "$disk")"
same "injected errors" 1 "$(metric 'errors_total{kind="writes",cause="injected"}')"
metric 'latency_seconds_sum{kind="writes"}' | awk '{exit $1 < 0.5}' || fail "the write was not delayed"
kill -USR2 "$server"
wait_for 30 "the end of the faults" grep -q "faults are off" /tmp/faulty.log
write_block
write_block

say "a device in use is removed only by a second signal"
mke2fs -q -F -t ext4 "$device"
mkdir -p /mnt/files
mount -o ro "$device" /mnt/files
kill -TERM "$server"
wait_for 60 "the explanation" grep -q "is in use" /tmp/faulty.log
first_block "$device" > /dev/null
kill -TERM "$server"
device_ends 0
[ ! -L /tmp/link ] || fail "the link still exists"
umount /mnt/files

say "the next start deletes the device of a killed process"
start_device killed store-device "$disk" --link /tmp/link
kill -KILL "$server"
wait "$server" || true
wait_for 60 "$device to disappear" test ! -e "$device"
start_device next store-device "$disk" --link /tmp/link
same "devices in the driver" "/dev/ublkc${device#/dev/ublkb}" "$(echo /dev/ublkc*)"
kill -TERM "$server"
device_ends 0
losetup --detach "$disk"
