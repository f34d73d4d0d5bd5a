#!/bin/sh
# Buffered writes of four times the machine's memory to ext4 on /dev/nbdN do not deadlock, although clientd and storaged
# run on the same machine.
# vm: build=metad build=storaged build=clientd build=ubsctl mem=512M limit=2400 disk=4G,serial=cluster
# vm: file=tests/vm/guest/cluster.sh:/usr/lib/ubs/cluster.sh
# shellcheck disable=SC2034,SC2154 # the sourced files read the settings, and set $dir and $dev
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

stores=1 store_bytes=3GiB UBS_TEST_DRIVER=nbd
new_cluster --metads 1 --storageds 1
mib=$(awk '/^MemTotal/ { print int(4 * $2 / 1024) + 1 }' /proc/meminfo)
[ "$mib" -le 2048 ] || fail "the guest has more memory than this script asks for"
ubsctl volume create v --size 2304MiB --replicas 1 --wait --timeout 60
attach v dev
mkfs.ext4 -q -F "$dev"
mkdir -p /mnt/v
mount "$dev" /mnt/v

say "$mib MiB of buffered writes"
fio --name=fill --thread --filename=/mnt/v/data --size="${mib}M" --rw=write --bs=1M --buffer_pattern=0x5a \
    --fallocate=none --end_fsync=1 --eta=never > /tmp/fio.out 2>&1 || { cat /tmp/fio.out; fail "the writes"; }
grep 'write: IOPS' /tmp/fio.out
for at in 0 $((mib / 2)) $((mib - 1)); do
    dd if=/mnt/v/data of=/tmp/part bs=1M skip="$at" count=1 iflag=direct 2> /dev/null
    same "the bytes with the pattern in MiB $at" 1048576 "$(tr -cd Z < /tmp/part | wc -c)"
done
! dmesg | grep -E 'Out of memory|I/O error' || fail "the kernel reported a failure"
umount /mnt/v
ubsctl volume detach v --wait --timeout 120 || fail "detach"
cluster_down
