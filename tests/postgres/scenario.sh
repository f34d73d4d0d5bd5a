#!/bin/sh
# Runs PostgreSQL on ext4 on a volume with three replicas, under pgbench, while a storaged, the metad leader and clientd
# are killed. The volume, a clone and a restored backup must then hold every acknowledged commit, and pass pg_amcheck.
#   scenario.sh nbd|ublk POSTGRES.tar --bucket FILE     as root; ubsctl and the daemons must be in PATH
# Run it with `make test-postgres`. This is POSIX sh, because the VM runs it too.
set -eu
export LC_ALL=C
# Never act on the user's own cluster.
unset UBS_METAD UBS_IDENTITY
here=$(dirname "$(realpath "$0")")
front_end=$1 archive=$(realpath "$2") bucket_file=$(realpath "$4")
# Every wait is for an event. This limit only ends a run that hangs.
limit_s=600
# shellcheck source=tests/lib.sh
. "$here/../lib.sh"
# shellcheck source=tests/postgres/database.sh
. "$here/database.sh"
# shellcheck source=tests/postgres/nbd.sh
. "$here/$front_end.sh"

wait_pause() {
    [ -z "$pgbench" ] || is_running "$pgbench" || fail "pgbench ended while the test was waiting for $1"
    sleep 0.5
}

# ---- the cluster -------------------------------------------------------------------------------

dev() { ubsctl dev "$@" --dir cluster --timeout $limit_s; }
ctl() { ubsctl --config cluster/ubsctl.toml --timeout $limit_s "$@"; }
volume_field() { ctl volume show "$1" -o json | sed -n "s/.*\"$2\": \"\([^\"]*\).*/\1/p" | head -n 1; }
state_is() { [ "$(volume_field db state)" = "$1" ]; }
has_leader_other_than() { # sets $leader
    leader=$(ctl status 2>> status.log | sed -n 's/.*member \([0-9]*\) leads.*/\1/p')
    [ -n "$leader" ] && [ "$leader" != "$1" ]
}
attach_device() {
    ctl volume attach "$1" --on dev --via "$front_end" --wait
    open_device "$(volume_field "$1" device)"
}

clean_up() {
    code=$?
    trap '' INT TERM HUP PIPE
    set +e
    if [ "$code" != 0 ]; then
        tail -n 15 cluster/*.log ./*.log >&2
        echo "postgres: FAILED; the reason is above the logs" >&2
        # Errors are expected here: some of these have not started, or have ended.
        {
            abort_database
            for daemon in clientd storaged1 storaged2 storaged3 metad1 metad2 metad3; do dev kill $daemon; done
        } > /dev/null 2>&1
    fi
    rm -rf "$work"
    exit "$code"
}

# ---- the scenario ------------------------------------------------------------------------------

# Not in the checkout, which the database user may be unable to enter.
work=$(mktemp -d "${TMPDIR:-/var/tmp}/ublkstor-postgres.XXXXXX")
cd "$work"
work=$PWD
trap clean_up EXIT
trap 'exit 130' INT TERM HUP PIPE
install_postgres "$archive"
prepare_directory

say "Start a cluster, and create a volume with three replicas"
dev up --store-bytes 512MiB
export_metad dev status
touch cluster/ubsctl.toml
mkdir -p cluster/buckets
cp "$bucket_file" cluster/buckets/site.toml
ctl volume create db --size 192MiB --replicas 3 --wait
attach_device db

say "Create ext4 and a database with data checksums on $device: $(postgres --version)"
create_database
wait_for $limit_s "three replicas" state_is online
start_pgbench 200
wait_for_commits "on three replicas"

say "Kill a storaged, and then the metad leader"
dev kill storaged2
wait_for $limit_s "the volume to become degraded" state_is degraded
wait_for_commits "on two replicas"
wait_for $limit_s "a leader" has_leader_other_than none
killed_leader=$leader
dev kill "metad$killed_leader"
wait_for $limit_s "a new leader" has_leader_other_than "$killed_leader"
wait_for_commits "after the election"

say "Kill clientd while both are down, and restart all three"
dev kill clientd
dev start clientd
wait_for_commits "after the restart of clientd"
dev start "metad$killed_leader"
dev start storaged2
wait_for $limit_s "the resilver" state_is online
wait_for_commits "on three replicas again"

say "Take a snapshot and a backup under load"
acknowledged > clone.acknowledged
ctl snapshot create db@loaded
wait_for_commits "after the snapshot"
acknowledged > restored.acknowledged
ctl backup create db --bucket site
wait_for_commits "after the backup"

say "Crash PostgreSQL under load, and discard what the file system has not written"
crash_database

say "Verify the volume, and compare the replicas of its snapshot"
verify db
ctl snapshot compare db@loaded

say "Verify a clone of the snapshot"
ctl snapshot clone db@loaded clone --wait
verify clone
# The clone is what a volume would be that has lost its latest writes, so the check must fail for it.
! has_all_commits clone db.acknowledged || fail "the check did not detect that the clone lacks the later commits"
echo "the check detects the $(wc -l < lost) commits that followed the snapshot as missing"

say "Verify the restored backup"
ctl backup restore db --bucket site --to restored
verify restored

say "Stop the cluster"
dev down --wipe
echo "postgres: ok ($front_end)"
