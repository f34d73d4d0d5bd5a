#!/usr/bin/env bash
# A host reads from the store on its own machine, until that store becomes slow. Each machine is a network namespace.
# Machine N has storaged at 192.0.2.N, and machine 1 also has metad and clientd.
if [ $$ != 1 ]; then
    PATH=$PATH:/usr/sbin
    isolated=(unshare --map-root-user --net --pid --fork --kill-child --mount-proc)
    { command -v strace && "${isolated[@]}" ip link add cluster type bridge; } > /dev/null ||
        { echo "needs user namespaces, and the packages iproute2 and strace"; exit 77; }
    exec "${isolated[@]}" bash "$0"
fi
. tests/drills/shared_cluster/common.sh
export UBS_METAD=192.0.2.1:7700

mkdir "$dir"
mount -t tmpfs none /run
ip link set lo up
ip link add cluster up type bridge
ip address add 192.0.2.1/24 dev cluster
ip netns attach node1 $$
for n in 2 3; do
    ip netns add node$n
    ip link add node$n master cluster up type veth peer name eth0 netns node$n
    nsenter --net=/run/netns/node$n sh -ec "ip address add 192.0.2.$n/24 dev eth0; ip link set eth0 up; ip link set lo up"
done

start() { # start PROGRAM MACHINE [ROLE]: reads the configuration from standard input
    { echo "data_dir = \"$dir/$1$2\""; cat; } > "$dir/$1$2.toml"
    if is_secure && [ $# = 3 ]; then ubsctl token "$3" --for "node$2" | ubsctl join - --data-dir "$dir/$1$2"; fi
    nsenter --net="/run/netns/node$2" "$1" --config "$dir/$1$2.toml" >> "$dir/$1$2.log" 2>&1 &
    echo $! > "$dir/$1$2.pid"
}
if is_secure; then
    (umask 077 && ubsctl security key --new > "$work/cluster.key")
    export UBS_IDENTITY=$work/cluster.key
    install -D -m 600 "$UBS_IDENTITY" "$dir/metad1/cluster.key"
fi
start metad 1 << END
node_id = 1
listen = "$UBS_METAD"
$(is_secure || echo 'allow_plaintext_network = true')
member = [{ id = 1, address = "$UBS_METAD" }]
END
wait_for 120 "the cluster" ubsctl volume ls
# The local store is neither the first nor the last, so no rule for ties can prefer it.
count=0
for n in 2 1 3; do
    start storaged $n storage << END
name = "node$n"
listen = "192.0.2.$n:4420"
metad = ["$UBS_METAD"]
store = [{ path = "$dir/store$n.img", create_bytes = "128MiB" }]
END
    wait_for 120 "the store of node$n" stores_online $((++count))
done
host=node1
start clientd 1 client << END
name = "$host"
runtime_dir = "/run/clientd"
metrics_listen = "127.0.0.1:9703"
metad = ["$UBS_METAD"]
report_interval_ms = 500
END
wait_for 120 "the host" query '.items | length == 1' host ls
import_random data --stride 3
uri=$(attach data)
store=$(replica_on node1)

counters() { # prints all reads, the local reads, and the microseconds that the local reads took
    curl -fsS --noproxy '*' http://127.0.0.1:9703/metrics | awk -v store="store=\"(store-)?${store#store-}\"" '
        !/kind="reads"/ { next }
        /^ubs_replica_requests_total/ { all += $2; if ($0 ~ store) near += $2 }
        /^ubs_replica_request_seconds_total/ && $0 ~ store { time += $2 }
        END { printf "%.0f %.0f %.0f\n", all, near, time * 1e6 }'
}
measure() { # measure NAME: sets $percent and $latency_us for the local store
    local before after
    start_fio "$1" "$uri" $((seconds + 2)) --rate_iops=1000
    sleep 2
    read -ra before <<< "$(counters)"
    wait_for_background
    read -ra after <<< "$(counters)"
    local all=$((after[0] - before[0])) near=$((after[1] - before[1]))
    [ $all -ge 100 ] || fail "clientd has counted only $all reads"
    percent=$((100 * near / all)) latency_us=$((near ? (after[2] - before[2]) / near : 0))
    say "$1 store: $near of $all reads were local ($percent %), and took $latency_us us"
}

measure healthy
[ "$percent" -ge 90 ] || fail "too few reads are local"

# A read waits for up to four of these calls, so it becomes at most about ten times slower.
pid=$(cat "$dir/storaged1.pid")
strace -f -qq -o /dev/null -e trace=io_uring_enter -e inject=io_uring_enter:delay_exit=$((2 * latency_us)) -p "$pid" &
wait_for 60 "strace" grep 'TracerPid:.[1-9]' "/proc/$pid/status"
measure slow
[ "$percent" -lt 10 ] || fail "too many reads go to the slow store"
in_sync 3 || fail "the slow store has left the in-sync set, so the host had no choice"
echo "reads preferred the local store until it became slow"
