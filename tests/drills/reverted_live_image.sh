#!/bin/sh
# The disk with the only replica of an attached volume is reverted to an image that was taken while storaged ran. The
# host knows no open ID that the image lacks, but its device must fail (rule B6). Needs qemu-io.
. tests/drills/lib/damage.sh
create_cluster 1 1 64MiB
ubsctl volume create data --size 4MiB --replicas 1 --stride 1 --wait
locate data
attach_data
on_device() { timeout 300 qemu-io -f raw "$@" "$device"; }
on_device -c 'write -q -P 1 0 1M' -c flush
cp --sparse=always "$disk" "$work/old.img"
on_device -c 'write -q -P 2 0 1M' -c flush -c 'read -q -P 2 0 1M'

say "the disk is reverted"
store=$(store_at "$disk")
dev stop "$server"
cp --sparse=always "$work/old.img" "$disk"
dev start "$server"
wait_for 60 "the store" store_is "$store" online
# If the device has already failed, clientd refuses the connection. Otherwise the read waits, and then fails.
on_device -r -c 'read -P 2 0 1M' 2>&1 | tee "$work/read.out"
! grep -q 'Pattern verification failed' "$work/read.out" || fail "the device has returned old data"
grep -qE 'has failed on this host|Input/output error' "$work/read.out" || fail "the device has not failed"
wait_for 60 "the volume to be unavailable" health_is data unavailable

say "a new attachment has the data of the image"
ubsctl volume detach data --wait --timeout 300
attach_data
on_device -c 'read -q -P 1 0 1M'
wait_until_healthy data
ubsctl meta fsck
echo "the device failed when its only replica was reverted" | tee "$work/summary"
