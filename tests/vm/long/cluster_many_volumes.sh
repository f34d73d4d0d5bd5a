#!/bin/sh
# A host attaches many volumes. Each device has its own data, also after clientd and a storage server are killed, and
# the host can detach all of them. clientd has two reactors, and is then restarted with one.
# UBS_TEST_VOLUMES: the number of volumes.
# vm: build=metad build=storaged build=clientd build=ubsctl mem=4G limit=1800 disk=4G,serial=cluster
# vm: file=tests/vm/guest/cluster.sh:/usr/lib/ubs/cluster.sh
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

volumes=${UBS_TEST_VOLUMES:-130}
modprobe ublk_drv ublks_max=256
new_cluster --metads 1
# With the default of 128 requests per volume, the host would reach its limit before all are attached.
printf '\n[ublk]\nqueue_depth = 32\n' >> $dir/clientd.toml
sed -i '1i reactors = 2' $dir/clientd.toml
ubsctl dev stop --dir $dir clientd > /dev/null
ubsctl dev start --dir $dir clientd > /dev/null

say "$volumes volumes"
for i in $(seq "$volumes"); do
    ubsctl volume create v$i --size 4MiB --shard 4MiB > /dev/null || fail "create v$i"
    ubsctl volume attach v$i --on dev > /dev/null || fail "attach v$i"
done
online() { ubsctl volume ls -o json | grep -c '"state": "online"'; }
all_online() { [ "$(online)" = "$volumes" ]; }
wait_for 600 "all volumes to be online" all_online
devices() { ubsctl volume ls | awk 'NR > 1 {print $1, $NF}'; }
devices > /tmp/devices
same "devices" "$volumes" "$(cut -d' ' -f2 /tmp/devices | sort -u | grep -c /dev/ublkb)"

say "each volume has its own data"
while read -r v dev; do
    yes "$v" | dd of="$dev" bs=4k count=4 iflag=fullblock oflag=direct conv=fsync 2> /dev/null || fail "write $v"
done < /tmp/devices
holds_its_own() {
    while read -r v dev; do
        same "what $dev holds" "$v" "$(dd if="$dev" bs=4k count=1 iflag=direct 2> /dev/null | head -n 1)"
    done < /tmp/devices
}
holds_its_own

say "clientd and a storage server are killed"
ubsctl dev kill --dir $dir clientd > /dev/null
ubsctl dev kill --dir $dir storaged2 > /dev/null
ubsctl dev start --dir $dir clientd > /dev/null
ubsctl dev start --dir $dir storaged2 > /dev/null
holds_its_own
wait_for 600 "all volumes to be fully replicated again" all_online

say "a clientd with one reactor takes over all devices"
ubsctl dev kill --dir $dir clientd > /dev/null
sed -i '/^reactors = /d' $dir/clientd.toml
ubsctl dev start --dir $dir clientd > /dev/null
holds_its_own
wait_for 600 "all volumes to be online with one reactor" all_online

say "clientd takes over after all storage servers have restarted without it"
ubsctl dev kill --dir $dir clientd > /dev/null
for server in storaged1 storaged2 storaged3; do
    # Only a clean stop proves that no write was lost. After a crash of all servers, clientd removes the devices.
    ubsctl dev stop --dir $dir $server > /dev/null
    ubsctl dev start --dir $dir $server > /dev/null
done
ubsctl dev start --dir $dir clientd > /dev/null
holds_its_own
wait_for 600 "all volumes to be online after the restart of the servers" all_online

say "all are detached"
for i in $(seq "$volumes"); do ubsctl volume detach v$i > /dev/null || fail "detach v$i"; done
no_devices() { ! ls /dev/ublkb* 2> /dev/null; }
wait_for 600 "the devices to disappear" no_devices
cluster_down
