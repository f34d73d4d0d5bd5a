#!/bin/sh
# The whole cluster loses power under load: the VM is killed, and its disks are kept. The stores are on drives with a
# volatile cache, and lose their unflushed writes. After the next boot, the cluster recovers automatically. The
# verifier's journal, which is kept outside the VM, shows that all flushed data is present and that data does not change
# once it has been read. At the end, the replicas are identical.
# vm: build=metad build=storaged build=clientd build=ubsctl build=ubs-verify mem=3G limit=600 disk=4G,serial=cluster
# vm: file=tests/vm/guest/cluster.sh:/usr/lib/ubs/cluster.sh stream=journal
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

only_flushes_write
stores=1 # the test inspects the store's file
new_cluster
for one in 1 2 3; do
    ubsctl dev stop --dir $dir storaged$one > /dev/null
    cached_store $one
    ubsctl dev start --dir $dir storaged$one > /dev/null
done
wait_for 90 "three stores" ubsctl volume create v1 --size 64MiB --replicas 3 --dry-run
ubsctl volume create v1 --size 64MiB --replicas 3 --wait
attach v1 dev
sync
echo gone > $dir/unflushed
ubs-verify write $dev --journal /dev/virtio-ports/journal --fresh --rate 400 --depth 8 > /tmp/verify.out 2>&1 &
writes() { awk '{print $5}' /sys/block/${dev##*/}/stat; }
enough() { [ "$(writes)" -gt 1500 ]; }
wait_for 120 "load" enough
cut_the_power
# vm: cut
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

cp /streams/journal /tmp/j
mount_cluster
[ ! -s $dir/unflushed ] || fail "the power cut lost no data, so the drives have no cache"
for one in 1 2 3; do cached_store $one; done
cluster_up
device() { dev=$(ubsctl volume show v1 -o json | field device); [ -b "$dev" ]; }
wait_for 90 "the device" device
ubs-verify check $dev --journal /tmp/j --since unclean > /tmp/verify.out || { cat /tmp/verify.out; fail "flushed data is gone"; }
cat /tmp/verify.out
ubs-verify run $dev --journal /tmp/j --depth 8 --seed 2 --ops 300 > /tmp/verify.out || { cat /tmp/verify.out; fail "after the reconciliation"; }
ubsctl volume detach v1 --wait || fail "detach"
same_replicas v1
losetup --detach-all
no_drives() { [ -z "$(losetup --all)" ]; }
wait_for 30 "the drives to disappear" no_drives
cluster_down
