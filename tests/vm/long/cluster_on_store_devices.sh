#!/bin/sh
# All stores are on store devices, over drives with a volatile cache. Injected errors and a killed device process fault
# only that store, which then recovers. Finally the machine loses power under load, and all flushed data survives.
# vm: cluster build=ubs-rescue limit=1200 stream=journal file=tests/vm/guest/rescue.sh:/usr/lib/ubs/rescue.sh
# shellcheck disable=SC2154,SC2034
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh
. /usr/lib/ubs/rescue.sh

only_flushes_write
new_cluster --metads 1
victim=$dir/storaged2/store.img
for one in 1 2 3; do ubsctl dev stop --dir "$dir" storaged$one > /dev/null; done
uuid=$(ubsctl store show "$victim" -o json | field uuid)
modprobe loop
for store in "$dir"/storaged?/store*.img; do
    mv "$store" "$store.medium"
    drive=$(losetup --find --show "$store.medium")
    start_device "${drive##*/}" store-device "$drive" --link "$store" --fail 100 --faults-off
    [ "$store" != "$victim" ] || victim_server=$server victim_drive=$drive
done
for one in 1 2 3; do ubsctl dev start --dir "$dir" storaged$one > /dev/null; done
storaged2=$(pid_of storaged2)

# On every server, the two volumes are on different disks.
online_stores() { [ "$(ubsctl store ls -o json | grep -c '"state": "online"')" = "$1" ]; }
wait_for 120 "six stores" online_stores 6
for name in v1 v2; do ubsctl volume create $name --size 16MiB --replicas 3 --wait; done
id=$(ubsctl store ls -o json | awk -v uuid="$uuid" -F'[:,]' '/"id"/ {id = $2 + 0} index($0, uuid) {print id}')
is_on_victim() { ubsctl volume show "$1" -o json | grep -q "\"store\": $id,\{0,1\}\$"; }
if is_on_victim v1; then affected=v1 other=v2; else affected=v2 other=v1; fi
is_on_victim $affected || fail "store-$id is in neither volume"
is_on_victim $other && fail "store-$id is in both volumes"
attach $other dev
ubs-verify run "$dev" --journal /tmp/j2 --fresh --rate 20 --depth 2 > /tmp/verify2.out 2>&1 &
beside=$!
attach $affected dev
ubs-verify run "$dev" --journal /tmp/j1 --fresh --rate 20 --depth 2 > /tmp/verify1.out 2>&1 &
verify=$!
moves "the beginning" 180

is_faulted() { ubsctl store ls -o json | grep -q '"state": "faulted"'; }
only_the_victim_is_faulted() {
    wait_for 120 "store-$id to be faulted" is_faulted
    wait_for 120 "$affected to continue without it" state_is $affected degraded
    moves "the fault"
    ubsctl store ls
    online_stores 5 || fail "another store is affected"
    state_is $other online || fail "$other has lost a replica"
    same "the process of storaged2" "$storaged2" "$(pid_of storaged2)"
}

say "all requests to one disk fail"
kill -USR1 "$victim_server"
only_the_victim_is_faulted
kill -USR2 "$victim_server"
wait_for 300 "$affected to be fully replicated" state_is $affected online

say "the process of that device is killed"
kill -KILL "$victim_server"
wait "$victim_server" || true
only_the_victim_is_faulted
start_device again store-device "$victim_drive" --link "$victim"
wait_for 300 "$affected to be fully replicated" state_is $affected online
kill -TERM $verify $beside
ends $verify 0 "the load"
ends $beside 0 "the load on the other volume"

say "the machine loses power"
for name in v1 v2; do ubsctl volume detach $name --wait || fail "detach"; done
ubsctl volume create v3 --size 64MiB --replicas 3 --wait
attach v3 dev
sync
echo gone > "$dir/unflushed"
writes() { awk '{print $5}' "/sys/block/${dev##*/}/stat"; }
before=$(writes)
ubs-verify write "$dev" --journal /dev/virtio-ports/journal --fresh --rate 400 --depth 8 > /tmp/verify.out 2>&1 &
enough() { [ "$(writes)" -gt $((before + 1500)) ]; }
wait_for 180 "load" enough
cut_the_power
# vm: cut
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh
. /usr/lib/ubs/rescue.sh

cp /streams/journal /tmp/j
mount_cluster
[ ! -s "$dir/unflushed" ] || fail "the power cut lost no data, so the drives have no cache"
modprobe ublk_drv
modprobe loop
for medium in "$dir"/storaged?/*.medium; do
    drive=$(losetup --find --show "$medium")
    start_device "${drive##*/}" store-device "$drive" --link "${medium%.medium}"
done
cluster_up --metads 1
is_attached() { dev=$(ubsctl volume show v3 -o json | field device); [ -b "$dev" ]; }
wait_for 120 "the device" is_attached
ubs-verify check "$dev" --journal /tmp/j --since unclean || fail "flushed data is gone"
ubsctl volume detach v3 --wait || fail "detach"
same_replicas v1 v2 v3
ubsctl dev down --dir "$dir" > /dev/null || fail "dev down"
