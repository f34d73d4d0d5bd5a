# shellcheck shell=bash
# Shared functions of the drills for S3 replicas. Each drill has its own cluster and its own S3 server.
#
# The volume `data` has two areas. The cold area is written once, so that its data is only in the bucket after a backup.
# The load overwrites the two halves of the hot area in turn, with a pattern that contains the number of the round.
. tests/drills/words.sh
set -o pipefail
cold_mib=96 half_mib=4 volume_mib=256
scheduler='' load='' uri=''

clean_up() {
    local code=$?
    trap - EXIT INT TERM
    set +e
    touch "$work/stop"
    kill -CONT "$UBS_TEST_SERVER_PID"
    [ $code = 0 ] || { ubsctl volume explain data --timeout 5; tail_logs 12 "$work"/{scheduler,fio}.out; }
    [ -z "$scheduler" ] || kill -KILL "$scheduler"
    (exit $code)
    finish
}
trap clean_up EXIT

json() { python3 -c 'import json, sys; it = json.load(sys.stdin); print(eval(sys.argv[1]))' "$1"; }
shown() { ubsctl volume show "${2:-data}" -o json | json "$1"; } # shown EXPRESSION [VOLUME]
is() { [ "$(shown "$@")" = True ]; }
full_server() { shown 'next(s["server"] for s in it["slices"] if not s["s3"])'; }
gateway() { shown 'next(s["server"] for s in it["slices"] if s["s3"])'; }

start_cluster() { # start_cluster SERVERS [STORE_SIZE]
    create_cluster 1 "$1" "${2:-1GiB}"
    use_bucket
    ! is_secure || ubsctl token backup | ubsctl join - --name scheduler --identity "$work/backup.pem"
}
start_scheduler() { # stands for `systemctl enable --now ubs-backups`
    local identity=none
    ! is_secure || identity=$work/backup.pem
    env ubsctl --config "$work/workstation/ubsctl.toml" --identity "$identity" backup run >> "$work/scheduler.out" 2>&1 &
    scheduler=$!
}
stop_scheduler() {
    kill -TERM "$scheduler"
    wait "$scheduler"
    scheduler=
}
attach() { uri=$(ubsctl volume attach data --on dev --via nbd --wait --timeout 300); }

# create_volume: creates and attaches a volume with one full replica and an S3 replica. The scheduler keeps running.
create_volume() {
    manual 'ubsctl volume create data --size 1TiB --replicas 1 --s3-replica site --wait' \
        "1TiB=${volume_mib}MiB --stride 1" ' --wait='
    manual 'ubsctl backup schedule data --bucket site --every 1m --keep 60'
    start_scheduler
    manual 'ubsctl volume set data --s3-replica site --wait'
    attach
}
is_protected() { is 'it["overallHealth"] == "healthy" and it["s3Replica"]["state"] == "in-sync"' "$1"; }
is_offloaded() { # is_offloaded GENERATION [VOLUME]
    is "it['s3Replica']['offloadedGeneration'] >= $1" "${2:-data}"
}
back_up() { # back_up VOLUME: makes a backup while no scheduler runs, and waits until the gateway has offloaded it
    local volume=$1 generation
    generation=$(shown 'it["headGeneration"]' "$volume")
    manual 'ubsctl backup create data --bucket site' "data=$volume"
    wait_for 120 "the offload of $volume" is_offloaded "$generation" "$volume"
    wait_for 120 "the S3 replica of $volume" is_protected "$volume"
}

nbd_fio() { # nbd_fio OPTION...
    fio --ioengine=nbd --uri="$uri" --iodepth=8 --verify_fatal=1 --verify_state_save=0 "$@" > "$work/fio.out" 2>&1
}
# fio accepts any version of a block, so the drills keep a copy of the part of the cold area that they overwrite.
overwritten_mib=32
copy_overwritten() { # copy_overwritten FILE
    qemu-img dd -f raw -O raw bs=1M count=$overwritten_mib if="$uri" of="$1" || fail "cannot read the cold area"
}
write_cold() { # write_cold OFFSET_MIB MIB: writes data that does not compress, and differs on each call
    nbd_fio --name=cold --rw=write --bs=64k --offset="$1m" --size="$2m" --verify=crc32c --do_verify=0 \
        --randseed=$RANDOM --end_fsync=1 || fail "a write has failed"
    [ "$1" -ge $overwritten_mib ] || copy_overwritten "$work/cold.written"
}
verify_cold() {
    nbd_fio --name=cold --rw=read --bs=64k --size=${cold_mib}m --verify=crc32c || fail "the cold area is wrong"
    copy_overwritten "$work/cold.read"
    cmp "$work/cold.written" "$work/cold.read" || fail "the cold area has old data"
}
hot_job() { # hot_job ROUND: prints the options of fio for the half that this round writes
    printf '%s\n' --name="hot$1" --bs=16k --offset=$((cold_mib + $1 % 2 * half_mib))m --size=${half_mib}m \
        --verify=pattern --verify_pattern="$(printf '0x%08x%%o' "$1")"
}
verify_hot() { # verifies the last round that was flushed
    local job
    mapfile -t job < <(hot_job "$(cat "$work/round")")
    nbd_fio "${job[@]}" --rw=read || fail "a flushed write is lost"
}
# Each round writes and verifies one half, verifies the previous round's half, and verifies a sample of the cold area.
load_rounds() {
    local round=1 last writes reads
    last=$(cat "$work/round" 2> /dev/null) || last=0
    for ((round = last + 1; round < 100000; round++)); do
        [ ! -e "$work/stop" ] || return 0
        mapfile -t writes < <(hot_job $round)
        mapfile -t reads < <([ $round = 1 ] || { hot_job $((round - 1)) && echo --rw=read; })
        nbd_fio "${writes[@]}" --rw=randwrite --fsync=32 --end_fsync=1 --rate_iops=400 "${reads[@]}" \
            --name=cold --rw=randread --bs=64k --size=${cold_mib}m --io_size=2m --randseed=$round --verify=crc32c || return
        echo $round > "$work/round.new" && mv "$work/round.new" "$work/round"
    done
}
start_load() {
    rm -f "$work/stop"
    load_rounds &
    load=$!
    load_advances
}
has_reached() { ! kill -0 "$load" || [ "$(cat "$work/round")" -ge "$1" ]; }
load_advances() { # waits for a round that begins after this call
    wait_for 120 "two rounds of the load" has_reached $(($(cat "$work/round" 2> /dev/null || echo 0) + 2))
    kill -0 "$load" 2> /dev/null || fail "the load has seen an IO error or wrong data"
}
stop_load() {
    load_advances
    touch "$work/stop"
    wait "$load" || fail "the load has seen an IO error or wrong data"
    load=
    verify_hot
}

digests() { # digests VOLUME_OR_SNAPSHOT...
    local name
    for name; do ubsctl volume export "$name" --to - --timeout 300 2>> "$work/export.out" | sha256sum | sed "s/-/$name/" || return; done
}
remember() { digests "$@" > "$work/digests" || fail "cannot export: $(cat "$work/export.out")"; }
compare() { # compares the data with that at the time of `remember`
    local names
    mapfile -t names < <(awk '{ print $2 }' "$work/digests")
    digests "${names[@]}" | diff "$work/digests" - || fail "the data differs $1: $(tail -n 3 "$work/export.out")"
}
# Fills the cold area, and takes three snapshots that differ. The third one has a discarded range.
fill_with_snapshots() {
    write_cold 0 $cold_mib
    write_cold 128 16
    ubsctl snapshot create data@one
    write_cold 8 16
    ubsctl snapshot create data@two
    write_cold 16 16
    nbd_fio --name=discard --rw=trim --bs=1m --offset=132m --size=4m || fail "a discard has failed"
    ubsctl snapshot create data@three
}

replace_disk() { # replaces the disk of `lose_disk`
    truncate -s 1G "$work/new.img"
    manual 'ubsctl store replace store-3 /dev/disk/by-id/nvme-NEW' "store-3=$store" "/dev/disk/by-id/nvme-NEW=$work/new.img"
    mv "$work/new.img" "$disk"
    manual 'ubsctl resilver ls --watch'
    wait_for 120 "full replication" is_protected data
}
is_offline() { ubsctl server ls --no-headers | grep -q "$1 .*offline"; }

# Destroys the full replica, and checks the remembered data through the gateway and on the rebuilt replica.
prove_s3_replica() {
    local server
    server=$(full_server)
    lose_disk "$server"
    verify_cold
    compare "on the S3 replica"
    replace_disk
    dev stop "$(gateway)"
    verify_cold
    compare "on the rebuilt replica"
}
passed() {
    ubsctl meta fsck
    say "passed: $1"
}
