#!/bin/sh
# The checks that tests/arm64/run.sh runs in the guest.
# /work has the clusters `killed` and `stopped` of tests/stored, each with its list of digests.
set -eu
. /tests/lib.sh
work=/work
export UBS_DEV_HEARTBEAT_MS=2000
# Two queues, because the offset at which the second one maps its descriptors depends on the page size.
export UBS_CLIENTD__UBLK__QUEUE_COUNT=2

show_logs() { tail_logs 10 "${dir:-$work}"/*.log; }
wait_pause() { sleep 1; }
ctl() { ubsctl --timeout 180 "$@" || fail "ubsctl $*"; }

attach() { # attach VOLUME HOST: sets $device
    ctl volume attach "$1" --on "$2" --via ublk --wait > /dev/null
    device=$(ctl volume show "$1" -o json | field device)
    [ -b "$device" ] || fail "the device '$device' of $1 does not exist"
}
detach() { ctl volume detach "$1" --wait > /dev/null; }

# ---- a server is killed under load -------------------------------------------------------------

load_kib=16384

# Two jobs write half of the volume each, and verify it. Each has its own processor, and thus its own queue.
# fio has CRC instructions too. Started through the loader, it runs at addresses that the emulator does not log.
run_fio() { # run_fio OPTION...
    /lib/ld-linux-aarch64.so.1 /bin/fio --name=load --filename="$device" --ioengine=libaio --group_reporting \
        --numjobs=2 --cpus_allowed=0,1 --cpus_allowed_policy=split \
        --size=$((load_kib / 2))k --offset_increment=$((load_kib / 2))k \
        --rw=randwrite --bssplit=4k/60:20k/20:64k/18:1m/2 --iodepth=8 --verify=crc32c --verify_fatal=1 \
        --verify_state_save=0 --output-format=terse "$@"
}

has_begun() { written_kib=$(grep '^3;' "$dir/fio.log" | tail -n 1 | cut -d ';' -f 47) && [ "${written_kib:-0}" -ge 1024 ]; }
is_in_sync() { [ "$(ubsctl volume show v -o json | grep -c '"inSync": true')" = "$1" ]; }

check_killed_server() {
    say "a secure cluster starts"
    dir=$work/new
    ctl dev up --dir "$dir" --secure --metads 1 --store-bytes 256MiB > "$work/up"
    eval "$(grep '^export ' "$work/up")"
    victim=$(ctl dev status --dir "$dir" | awk '$1 == "storaged2" { print $3 }')
    ctl volume create v --size ${load_kib}KiB --replicas 3 --wait
    attach v dev

    say "fio writes and verifies $device while a server is killed"
    run_fio --direct=1 --rate=,1m --verify_backlog=32 --status-interval=1 > "$dir/fio.log" 2>&1 &
    load=$!
    wait_for 120 "the first writes" has_begun
    kill -9 "$victim"
    [ "$written_kib" -le $((load_kib / 2)) ] || fail "the kill came too late: fio had written $written_kib KiB"
    wait $load || fail "fio failed after the kill"
    is_in_sync 2 || fail "the killed server has missed no write"
    echo "storaged2 was killed after $written_kib of $load_kib KiB"

    say "the server returns, and the replicas become equal"
    ctl dev start --dir "$dir" storaged2
    wait_for 300 "the resilver" is_in_sync 3
    run_fio --direct=0 --verify_only > "$dir/fio.log" 2>&1 || fail "fio failed after the resilver"
    ctl snapshot create v@after
    ctl snapshot compare v@after
    detach v
    ctl dev down --dir "$dir" > /dev/null
}

# ---- data that release 0.4 wrote on x86-64 -----------------------------------------------------

start_daemon() { # start_daemon PROGRAM NAME: reads the rest of the configuration from standard input
    { echo "data_dir = '$dir/$2'" && cat; } > "$dir/$2.toml"
    "$1" --config "$dir/$2.toml" > "$dir/$2.log" 2>&1 &
    daemons="$! $daemons"
}

start_stored_cluster() {
    export UBS_METAD=127.0.0.1:7700
    daemons=''
    common="metad = ['$UBS_METAD']
        arena = { slots_4k = 1024, slots_16k = 512, slots_128k = 192 }"
    start_daemon metad metad << END
        node_id = 1
        listen = '$UBS_METAD'
        metrics_listen = '127.0.0.1:7710'
        member = [{ id = 1, address = '$UBS_METAD' }]
END
    for number in 1 2 3; do
        start_daemon storaged "s$number" << END
            name = 's$number'
            listen = '127.0.0.1:770$number'
            metrics_listen = '127.0.0.1:771$number'
            labels = { rack = 'r$number' }
            store = [{ path = '$dir/s$number.img' }]
            $common
END
    done
    start_daemon clientd arm64 << END
        name = 'arm64'
        runtime_dir = '$dir/run'
        metrics_listen = '127.0.0.1:7714'
        $common
END
    wait_for 180 "the stored cluster" is_serving
}
is_serving() { [ "$(ubsctl store ls | grep -cw online)" = 3 ] && ubsctl host ls | grep -w arm64 | grep -w online; }

read_volume() { # read_volume VOLUME FILE
    # The host that was killed with the cluster still has one volume.
    [ -z "$(ctl volume show "$1" -o json | field attachedOn)" ] || ctl volume force-detach "$1" --yes
    attach "$1" arm64
    cat "$device" > "$2"
    detach "$1"
}

read_snapshot() { # read_snapshot SNAPSHOT FILE
    ctl snapshot export "$1" --to "$2.ubs"
    ctl snapshot import --from "$2.ubs" --to "$2"
}

check_stored_cluster() { # check_stored_cluster NAME
    say "the cluster '$1' of release 0.4 opens"
    dir=$work/$1
    for store in "$dir"/s?.img; do ctl store fsck "$store" --data > "$dir/fsck.log"; done
    start_stored_cluster
    ctl meta fsck
    # The volume `plain` is for standard NVMe hosts.
    grep -v '^plain ' "$dir/digests" > "$dir/expected"
    while read -r name _ _ digest <&3; do
        case $name in
            *@*) read_snapshot "$name" "$dir/$name.raw" ;;
            *) read_volume "$name" "$dir/$name.raw" ;;
        esac > "$dir/read.log"
        same "the digest of $name" "$digest" "$(xxhsum -H128 < "$dir/$name.raw" | cut -d ' ' -f 1)"
        echo "$name has the recorded digest"
    done 3< "$dir/expected"
    for daemon in $daemons; do
        kill "$daemon"
        wait "$daemon" || fail "a daemon did not stop cleanly"
    done
}

(check_killed_server)
check_stored_cluster killed
check_stored_cluster stopped
say "all checks passed"
