#!/bin/sh
# Runs a cluster on one machine: three metad members, three storage servers and one host. A volume with three replicas
# holds a file system. A server is killed while fio verifies, restarts and is resilvered, and the metad leader is
# killed. No data is lost.
# vm: cluster limit=600
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

new_cluster
ubsctl volume create v1 --size 256MiB --replicas 3 --wait
attach v1 dev
ubsctl volume ls
same "logical block" 4096 "$(cat /sys/block/${dev##*/}/queue/logical_block_size)"

say "a file system"
mkfs.ext4 -q -F $dev
mkdir -p /mnt/v1
mount $dev /mnt/v1
dd if=/dev/urandom of=/tmp/plain bs=1M count=8 2> /dev/null
cp /tmp/plain /mnt/v1/copy
sync

say "a server is killed while fio runs"
fio --name=v --filename=/mnt/v1/fio.dat --size=48M --rw=randwrite --bs=4k --direct=1 --ioengine=libaio --iodepth=16 \
    --verify=crc32c --verify_fatal=1 --verify_backlog=256 --loops=1000000 --trigger-file=/tmp/stop --randseed=5 \
    --eta=never > /tmp/verify.out 2>&1 &
verify=$!
moves "the beginning"
ubsctl dev kill --dir $dir storaged2
wait_for 60 "the volume to continue without the server" state_is v1 degraded
ubsctl volume ls
moves "the kill of the server"
ubsctl dev start --dir $dir storaged2
leader=$(ubsctl status | sed -n 's/.*member \([0-9]\) leads.*/\1/p')
say "the leader is metad$leader"
ubsctl dev kill --dir $dir metad$leader
moves "the kill of the leader"
stop_fio $verify
cmp /tmp/plain /mnt/v1/copy || fail "the copy differs"

say "resilvered"
wait_for 120 "a fully replicated volume" state_is v1 online
moved=$(ubsctl resilver ls -o json | field doneBytes)
[ "${moved:-0}" -gt 0 ] || fail "nothing was resilvered"
ubsctl volume ls
ubsctl resilver ls
ubsctl events | tail -n 20
umount /mnt/v1
ubsctl volume detach v1 --wait || fail "detach"
[ ! -e $dev ] || fail "$dev is still there"
attach v1 dev
e2fsck -fn $dev > /tmp/fsck.out 2>&1 || { cat /tmp/fsck.out; fail "the file system is damaged"; }
mount $dev /mnt/v1
cmp /tmp/plain /mnt/v1/copy || fail "the copy differs after the detach"
umount /mnt/v1
ubsctl volume detach v1 --wait
ubsctl dev start --dir $dir metad$leader
cluster_down
