# shellcheck shell=bash
# Repeats the events of events.sh on a secure cluster, while PostgreSQL uses the volume `db` and fio verifies `data`.
#   scenario.sh POSTGRES.tar      run it with `make soak`
export LC_ALL=C DRILL_PLAIN=0 DRILL_VIA=nbd
here=$PWD/tests/postgres growth=$PWD/tests/soak/growth.awk limit_s=300
. tests/drills/s3_replicas/common.sh
. tests/drills/lib/pair.sh
. tests/postgres/database.sh
. tests/postgres/nbd.sh
. tests/soak/events.sh
unset UBS_CLIENTD__VOLUME__STABLE_PERIOD_MS # pair.sh sets it, but here write-intent bits must expire as usual
# metad keeps its log in memory. With the default length, the log would grow for the whole soak, and hide a leak.
export UBS_METAD__RAFT__SNAPSHOT_ENTRIES=100
disks=1 cold_mib=32 commits_per_s=100
# The ledger grows by less than 128 bytes for each commit.
db_mib=$((192 + SOAK_SECONDS * commits_per_s * 128 / 2 ** 20))
# A store may hold the database, its snapshot, its restored backup, and `data`.
store_mib=$((3 * db_mib))

ctl() { ubsctl --timeout $limit_s "$@"; }
attach_device() {
    local address
    address=$(ctl volume attach "$1" --on "$host" --via nbd --wait)
    open_device "$address"
}
abort_on_failure() { # returns the exit code of the previous command
    local code=$?
    set +e
    if [ $code != 0 ]; then
        tail -n 12 "$work/waits.out" ./*.log
        abort_database 2> /dev/null
    fi
    return $code
}

# A restart would hide a leak, so one daemon of each kind is never killed.
declare -A survivors
sample_resources() {
    local daemon process descriptors
    for daemon in "${!survivors[@]}"; do
        process=/proc/${survivors[$daemon]}
        descriptors=("$process"/fd/*)
        awk -v prefix="$round $daemon ${#descriptors[@]}" '/^(RssAnon|RssShmem|VmSwap):/ { kib += $2 }
            /^Threads:/ { threads = $2 } END { print prefix, threads, kib }' "$process/status"
    done | tee -a resources
}
check_daemons() {
    local daemon
    for daemon in $(daemons); do is_running "$(pid_of "$daemon")" || fail "$daemon has exited"; done
    ! grep 'panicked at' "$dir"/*.log || fail "a daemon has panicked"
}

say "a secure cluster with four servers and two hosts starts"
create_cluster 3 4 ${store_mib}MiB
add_second_host
use_bucket
ubsctl backup new-key "$work/backup.key"
echo "key_file = \"$work/backup.key\"" >> "$dir/buckets/site.toml"
for daemon in metad1 storaged1 clientd; do survivors[$daemon]=$(pid_of $daemon); done
cd "$work" || exit
trap 'abort_on_failure; clean_up' EXIT
ctl cluster limits --overcommit-percent 1000
ctl volume create db --size ${db_mib}MiB --stride 3 --wait
ctl volume create data --size 64MiB --stride 3 --shard 4MiB --wait
attach
write_cold 0 $cold_mib
install_postgres "$1"
prepare_directory
host=clientd2 attach_device db
create_database
start_pgbench $commits_per_s

soak_began=$SECONDS
for ((round = 1; round <= SOAK_ROUNDS || SECONDS - soak_began < SOAK_SECONDS; round++)); do
    start_load
    for event in kill_daemons move_replicas fill_store corrupt_block restore_database; do
        say "round $round: $event"
        $event
        loads_advance "after $event"
        wait_until_healthy db data
        check_replicas
        check_daemons
    done
    # fio opens and closes connections all the time, so it pauses while the descriptors are counted.
    stop_load
    verify_cold
    sample_resources
done

say "PostgreSQL crashes, and recovers on the other host"
crash_database
verify db
ctl backup verify db --bucket site
check_refused none
verdict=$(awk -f "$growth" resources) || fail "a daemon's use of resources has grown:"$'\n'"$verdict"
echo "$verdict"
passed "$((round - 1)) rounds in $((SECONDS - soak_began)) s"
