#!/bin/sh
# Volumes at the lowest limits have full queues of 128 KiB requests. No request fails, also when clientd is killed, and
# the waiting requests hold no buffers.
# UBS_TEST_VOLUMES: the number of volumes. UBS_TEST_DRIVER=nbd selects /dev/nbdN.
# vm: build=metad build=storaged build=clientd build=ubsctl mem=4G limit=1200 disk=4G,serial=cluster
# vm: file=tests/vm/guest/cluster.sh:/usr/lib/ubs/cluster.sh
# shellcheck disable=SC2154 # the sourced files set $dir and $dev
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

volumes=${UBS_TEST_VOLUMES:-32}
new_cluster --metads 1 --storageds 1
page=$(sed -n 's/^metrics_listen = "\(.*\)"/\1/p' "$dir/clientd.toml")
metric() { wget -q -O - "http://$page/metrics" | awk -v name="$1" 'index($1, name) == 1 {sum += $2; n++} END {if (n) print int(sum)}'; }
for i in $(seq "$volumes"); do
    ubsctl volume create "v$i" --size 16MiB --shard 4MiB --replicas 1 --iops-max 100 --bytes-per-s-max 8MiB > /dev/null || lose "create v$i"
    attach "v$i" dev
    printf '[v%s]\nfilename=%s\n' "$i" "$dev" >> /tmp/jobs
done

# start_load VOLUMES SECONDS: sets $load.
start_load() {
    printf '%s\n' '[global]' thread ioengine=libaio direct=1 rw=randrw bs=128k iodepth=128 time_based "runtime=$2" > /tmp/load.fio
    head -n "$((2 * $1))" /tmp/jobs >> /tmp/load.fio
    fio --minimal --output=/tmp/verify-load.out /tmp/load.fio &
    load=$!
}
# check_rates VOLUMES BURSTS: fields 6 and 47 are the KiB read and written, and fields 9 and 50 the milliseconds.
check_rates() {
    same "volumes that made progress within their limit" "$1" "$(awk -F';' -v bursts="$2" '
        NF > 50 && $5 == 0 && $6 + $47 > 0 && $6 + $47 <= 8192 * 1.05 * (($9 > $50 ? $9 : $50) / 1000 + bursts) {n++}
        END {print n + 0}' /tmp/verify-load.out)"
}

# An emulated machine cannot bring every volume to its limit, and requests that are merely slow do hold buffers.
say "a full queue of 16 MiB waits without buffers"
idle=$(metric ubs_host_buffer_bytes)
start_load 1 30
waits_without_buffers() {
    [ "$(metric ubs_volume_throttled_seconds_total)" -ge 3 ] && [ "$(metric ubs_host_buffer_bytes)" -le "$((idle + 1048576))" ]
}
wait_for 25 "throttled requests to hold no buffers" waits_without_buffers
ends "$load" 0 "the load on one volume"
check_rates 1 1

say "$volumes full queues, and a kill of clientd"
events() { wget -q -O - "http://$page/metrics" | grep -c '^ubs_volume_events_total.*kind="writes"} [1-9]'; }
all_write() { [ "$(events)" = "$volumes" ]; }
start_load "$volumes" 60
wait_for 60 "writes on all volumes" all_write
say "$(metric ubs_host_buffer_bytes) bytes of buffers are in use, and $idle when idle"
ubsctl dev kill --dir "$dir" clientd > /dev/null
ubsctl dev start --dir "$dir" clientd > /dev/null
ends "$load" 0 "the load on all volumes"
check_rates "$volumes" 2

for i in $(seq "$volumes"); do ubsctl volume detach "v$i" --wait > /dev/null || lose "detach v$i"; done
cluster_down
