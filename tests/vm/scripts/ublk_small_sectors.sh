#!/bin/sh
# A volume with 512-byte sectors as a ublk device: its geometry, verified partial writes, a takeover by the next clientd,
# and a file system with 1 KiB blocks, which a device with 4096-byte sectors could not hold.
# vm: build=metad build=storaged build=clientd build=ubsctl mem=3G limit=600 disk=4G,serial=cluster alone
# vm: file=tests/vm/guest/cluster.sh:/usr/lib/ubs/cluster.sh
# shellcheck disable=SC1091,SC2154 # these files exist in the guest only, and set $dir and $dev
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

new_cluster --metads 1
ubsctl volume create small --size 32MiB --sector-size 512 --wait
attach small dev
queue=/sys/block/${dev##*/}/queue
same "the logical sector size" 512 "$(cat "$queue/logical_block_size")"
same "the physical sector size" 4096 "$(cat "$queue/physical_block_size")"

say "partial writes that share blocks, and large ones that begin and end inside a block"
fio_verify "$dev" 128k --bs=512 --iodepth=32
fio_verify "$dev" 4M --offset=512 --bs=128k
fio_verify "$dev" 4M --offset=1536 --bs=1M

say "a file system with 1 KiB blocks survives a restart of clientd"
mkfs.ext4 -q -F -b 1024 "$dev"
mkdir -p /mnt/small
mount "$dev" /mnt/small
head -c 300001 /dev/urandom > /tmp/file
cp /tmp/file /mnt/small/before
sync
ubsctl dev kill --dir "$dir" clientd
ubsctl dev start --dir "$dir" clientd
cp /tmp/file /mnt/small/after
umount /mnt/small
e2fsck -fn "$dev" || fail "the file system is corrupt"
mount -o ro "$dev" /mnt/small
for name in before after; do cmp /tmp/file /mnt/small/$name || fail "the file $name differs"; done
umount /mnt/small
ubsctl volume detach small --wait
cluster_down
