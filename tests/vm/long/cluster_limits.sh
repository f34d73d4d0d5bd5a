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
# clientd also retains the buffers of completed writes until their flush.
request_buffer_bytes() {
    wget -q -O - "http://$page/metrics" | awk '/^ubs_host_buffer_bytes/ {sum += $2} /^ubs_volume_retained_bytes/ {sum -= $2} END {print int(sum)}'
}
add_volume() { # add_volume NUMBER
    ubsctl volume create "v$1" --size 16MiB --shard 4MiB --replicas 1 --iops-max 100 --bytes-per-s-max 8MiB > /dev/null || fail "create v$1"
    attach "v$1" dev
    printf '[v%s]\nfilename=%s\n' "$1" "$dev" >> /tmp/jobs
}

# start_load VOLUMES SECONDS REQUEST_SIZE: sets $load.
start_load() {
    printf '%s\n' '[global]' thread ioengine=libaio direct=1 rw=randrw "bs=$3" iodepth=128 time_based "runtime=$2" > /tmp/load.fio
    head -n "$((2 * $1))" /tmp/jobs >> /tmp/load.fio
    fio --minimal --output=/tmp/verify-load.out /tmp/load.fio &
    load=$!
}
# check_rates VOLUMES BURSTS KIB_PER_S: fields 6 and 47 are the KiB read and written, and fields 9 and 50 the milliseconds.
check_rates() {
    same "volumes that made progress within their limit" "$1" "$(awk -F';' -v bursts="$2" -v rate="$3" '
        NF > 50 && $5 == 0 && $6 + $47 > 0 && $6 + $47 <= rate * 1.05 * (($9 > $50 ? $9 : $50) / 1000 + bursts) {n++}
        END {print n + 0}' /tmp/verify-load.out)"
}

# An emulated machine may not reach 8 MiB/s, and requests that are merely slow do hold buffers.
# This step therefore uses small requests, which wait for the IOPS limit.
say "a full queue of 512 KiB waits without buffers"
add_volume 1
idle=$(metric ubs_host_buffer_bytes)
start_load 1 15 4k
# A sample counts only while the queue is full, because a volume holds no buffers after its load either.
for _ in $(seq 60); do
    sleep 1
    throttled=$(metric ubs_volume_throttled_seconds_total) held=$(($(request_buffer_bytes) - idle))
    queued=$(awk '{print $1 + $2}' "/sys/block/${dev##*/}/inflight")
    echo "throttled for $throttled s; $queued requests hold $held bytes"
    if [ "$throttled" -ge 3 ] && [ "$queued" -ge 100 ] && [ "$held" -le 32768 ]; then
        observed=yes
        break
    fi
    kill -0 "$load" 2> /dev/null || break
done
[ -n "${observed:-}" ] || fail "waiting requests hold buffers, or the guest cannot reach the limit of 100 IOPS"
ends "$load" 0 "the load on one volume"
check_rates 1 1 400

say "$volumes full queues, and a kill of clientd"
for i in $(seq 2 "$volumes"); do add_volume "$i"; done
events() { wget -q -O - "http://$page/metrics" | grep -c '^ubs_volume_events_total.*kind="writes"} [1-9]'; }
all_write() { [ "$(events)" = "$volumes" ]; }
start_load "$volumes" 60 128k
wait_for 60 "writes on all volumes" all_write
say "$(metric ubs_host_buffer_bytes) bytes of buffers are in use, and $idle when idle"
queued=$(awk '{print $1 + $2}' "/sys/block/${dev##*/}/inflight")
[ "$queued" -gt 0 ] || fail "the load has ended before the kill of clientd"
say "$queued requests of the last volume are in flight"
ubsctl dev kill --dir "$dir" clientd > /dev/null
ubsctl dev start --dir "$dir" clientd > /dev/null
ends "$load" 0 "the load on all volumes"
check_rates "$volumes" 2 8192

for i in $(seq "$volumes"); do ubsctl volume detach "v$i" --wait > /dev/null || fail "detach v$i"; done
cluster_down
