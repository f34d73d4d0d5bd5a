#!/bin/sh
# The disk with the only replica of a volume loses writes of its metadata, and the older data is rescued. Needs qemu-io.
. tests/drills/lib/damage.sh
create_cluster 1 1 64MiB
head -c 4096 /dev/urandom > "$work/block"
ubsctl volume create single --size 4MiB --replicas 1 --stride 1 --wait
locate single
store=$(store_at "$disk") uuid=$(volume_field single id)
write_block single 0 "$work/block"
dev stop "$server"
cp "$disk" "$work/old.img"

say "the metadata pages of two checkpoints are lost"
for offset in 64k 128k; do
    dev start "$server"
    write_block single $offset "$work/block"
    dev stop "$server"
done
for offset in $(offsets_of "$work/old.img" UBSP); do
    [ $((offset % 4096)) = 4 ] || continue # the parity contains the magic too
    block=$((offset / 4096))
    dd if="$work/old.img" of="$disk" bs=4k skip=$block seek=$block count=3 conv=notrunc,fsync status=none
done
dev start "$server"
is_refused() { ubsctl store show "$store" | grep 'has lost a write'; }
wait_for 60 "the fault" is_refused
dev stop "$server"

say "the data is rescued"
set -- "/dev/sdb=$disk" "UUID=$uuid" "data.img=$work/data.img"
! ubs-rescue ls "$disk" || fail "the disk was not refused"
manual_exits 0 'ubs-rescue ls /dev/sdb --accept-lost-write' "$@"
manual_exits 0 'ubs-rescue export UUID --from /dev/sdb --to data.img --accept-lost-write --accept-stale' "$@"
cmp -n 4096 "$work/block" "$work/data.img"
echo "data was rescued from a disk that had lost a write" | tee "$work/summary"
