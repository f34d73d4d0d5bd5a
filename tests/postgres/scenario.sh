#!/bin/sh
# Runs PostgreSQL on ext4 on a volume with three replicas, under pgbench, while a storaged, the metad leader and clientd
# are killed. The volume, a clone and a restored backup must then hold every acknowledged commit, and pass pg_amcheck.
#   scenario.sh nbd|ublk POSTGRES.tar --bucket FILE     as root; ubsctl and the daemons must be in PATH
# Run it with `make test-postgres`. This is POSIX sh, because the VM runs it too.
set -eu
export LC_ALL=C
# Never act on the user's own cluster or database.
unset UBS_METAD UBS_IDENTITY
for name in $(env | sed -n 's/^\(PG[A-Z_]*\)=.*/\1/p'); do unset "$name"; done
here=$(dirname "$(realpath "$0")")
front_end=$1 archive=$(realpath "$2") bucket_file=$(realpath "$4")
# Every wait is for an event. This limit only ends a run that hangs.
limit_s=600
# PostgreSQL refuses to run as root.
user=65534
# shellcheck source=tests/postgres/nbd.sh
. "$here/$front_end.sh"

# ---- waiting and failing -----------------------------------------------------------------------

now() { cut -d. -f1 /proc/uptime; }
step() { printf '\n== %d s: %s\n' $(($(now) - began)) "$*"; }
fail() {
    echo "postgres: FAILED: $*" >&2
    exit 1
}
is_running() { kill -0 "$1" 2> /dev/null; }
has_ended() { ! is_running "$1"; }
has_started() { # has_started PID COMMAND...: the command tests whether the process is ready
    is_running "$1" || fail "a process ended during its start"
    shift
    "$@"
}
wait_for() { # wait_for WHAT COMMAND...
    deadline=$(($(now) + limit_s)) what=$1
    shift
    until "$@"; do
        [ -z "$load" ] || is_running "$load" || fail "pgbench ended while the test was waiting for $what"
        [ "$(now)" -lt $deadline ] || fail "timed out after $limit_s s waiting for $what"
        sleep 0.5
    done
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
attach() {
    ctl volume attach "$1" --on dev --via "$front_end" --wait
    open_device "$(volume_field "$1" device)"
}
detach() {
    close_device
    ctl volume detach "$1" --wait
}

# ---- the database ------------------------------------------------------------------------------

exec_as_user() { exec setpriv --reuid=$user --regid=$user --clear-groups "$@"; } # call it in a subshell
sql() { psql --no-psqlrc --quiet --tuples-only --no-align --field-separator=' ' --command "$1"; }
start_postgres() {
    # The process ID in the lock file of a crashed server may have been reused.
    rm -f mnt/data/postmaster.pid
    # The small cache and log make the server write and read its data files during the load.
    exec_as_user postgres -D mnt/data -c listen_addresses= -c unix_socket_directories="$PGHOST" -c jit=off \
        -c fsync=on -c synchronous_commit=on -c restart_after_crash=off -c recovery_init_sync_method=syncfs \
        -c shared_buffers=1MB -c min_wal_size=2MB -c max_wal_size=4MB -c checkpoint_warning=0 >> postgres.log 2>&1 &
    server=$!
    wait_for "PostgreSQL to start" has_started $server pg_isready --quiet --timeout=$limit_s
}
stop_postgres() { # stop_postgres SIGNAL: INT writes a checkpoint, and QUIT writes nothing
    kill "-$1" "$server"
    wait_for "PostgreSQL to stop" has_ended "$server"
    wait "$server" || fail "PostgreSQL exited with code $?"
    server=''
}

acknowledged() { sed -n 's/^committed //p' pgbench.out; }
has_commits() { [ "$(acknowledged | wc -l)" -ge "$1" ]; }
wait_for_commits() {
    wait_for "commits $1" has_commits $(($(acknowledged | wc -l) + 100))
    # pgbench continues as long as one of its clients is left.
    [ ! -s pgbench.log ] || fail "pgbench reported an error $1"
    echo "pgbench commits $1: $(acknowledged | wc -l) so far"
}
has_all_commits() { # has_all_commits VOLUME FILE: writes the commits that the volume lacks to the file `lost`
    sort "$2" | comm -23 - "$1.ledger" > lost || fail "cannot compare $2 with the ledger of $1"
    [ ! -s lost ]
}
verify() { # verify VOLUME: recovers its database, which must hold the commits in VOLUME.acknowledged
    attach "$1"
    mount -t ext4 "$device" mnt
    start_postgres
    sql 'SELECT client, number FROM ledger' > "$1.ledger"
    sort -o "$1.ledger" "$1.ledger"
    [ -s "$1.acknowledged" ] || fail "no commit was recorded for $1"
    has_all_commits "$1" "$1.acknowledged" ||
        fail "$1 lacks $(wc -l < lost) acknowledged commits, such as (client, number) $(head -n 1 lost)"
    balanced=$(sql 'SELECT sum(delta) = (SELECT sum(abalance) FROM pgbench_accounts)
        AND sum(delta) = (SELECT sum(tbalance) FROM pgbench_tellers) FROM ledger')
    [ "$balanced" = t ] || fail "the balances of $1 do not match its ledger"
    pg_amcheck --heapallindexed --parent-check "$PGDATABASE" || fail "pg_amcheck failed on $1"
    stop_postgres INT
    pg_checksums --check mnt/data || fail "pg_checksums failed on $1"
    umount mnt
    e2fsck -fn "$device" > e2fsck.log 2>&1 || fail "e2fsck failed on $1"
    detach "$1"
    echo "$1 has all $(wc -l < "$1.acknowledged") acknowledged commits, and passes pg_amcheck, pg_checksums and e2fsck"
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
            [ -z "$load" ] || kill -KILL "$load"
            unblock_device
            [ -z "$server" ] || { kill -QUIT "$server"; wait "$server"; }
            umount --lazy mnt
            close_device
            for daemon in clientd storaged1 storaged2 storaged3 metad1 metad2 metad3; do dev kill $daemon; done
        } > /dev/null 2>&1
    fi
    rm -rf "$work"
    exit "$code"
}

# ---- the scenario ------------------------------------------------------------------------------

began=$(now) load='' server=''
# Not in the checkout, which the database user may be unable to enter.
work=$(mktemp -d "${TMPDIR:-/var/tmp}/ublkstor-postgres.XXXXXX")
cd "$work"
work=$PWD
trap clean_up EXIT
trap 'exit 130' INT TERM HUP PIPE
umask 022
chmod 755 .
mkdir -m 700 mnt socket
tar -xf "$archive"
PATH=$(echo "$work"/usr/lib/postgresql/*/bin):$PATH:/usr/sbin:/sbin
export PGHOST="$work/socket" PGUSER=postgres PGDATABASE=postgres TZ=GMT

step "Start a cluster, and create ext4 on a volume with three replicas"
dev up --store-bytes 512MiB
UBS_METAD=$(dev status | sed -n 's/^export UBS_METAD=//p')
[ -n "$UBS_METAD" ] || fail "\`ubsctl dev status\` did not print the addresses of metad"
export UBS_METAD
touch cluster/ubsctl.toml
mkdir -p cluster/buckets
cp "$bucket_file" cluster/buckets/site.toml
ctl volume create db --size 192MiB --replicas 3 --wait
attach db
mke2fs -q -t ext4 -b 4096 "$device"
mount -t ext4 "$device" mnt

step "Create a database with data checksums on $device: $(postgres --version)"
mkdir mnt/data
chown $user:$user mnt/data socket
(exec_as_user initdb --data-checksums --wal-segsize=1 --no-locale --no-sync --auth=trust --username=postgres mnt/data) > initdb.log 2>&1 ||
    fail "initdb failed"
sync -f mnt/data
start_postgres
sql "$(cat "$here/schema.sql")"
wait_for "three replicas" state_is online
: > pgbench.out
# The rate limits the growth of the ledger on a fast machine.
pgbench --no-vacuum --client=4 --rate=200 --time=86400 --define=number=0 --file="$here/transaction.sql" >> pgbench.out 2> pgbench.log &
load=$!
wait_for_commits "on three replicas"

step "Kill a storaged, and then the metad leader"
dev kill storaged2
wait_for "the volume to become degraded" state_is degraded
wait_for_commits "on two replicas"
wait_for "a leader" has_leader_other_than none
killed_leader=$leader
dev kill "metad$killed_leader"
wait_for "a new leader" has_leader_other_than "$killed_leader"
wait_for_commits "after the election"

step "Kill clientd while both are down, and restart all three"
dev kill clientd
dev start clientd
wait_for_commits "after the restart of clientd"
dev start "metad$killed_leader"
dev start storaged2
wait_for "the resilver" state_is online
wait_for_commits "on three replicas again"

step "Take a snapshot and a backup under load"
acknowledged > clone.acknowledged
ctl snapshot create db@loaded
wait_for_commits "after the snapshot"
acknowledged > restored.acknowledged
ctl backup create db --bucket site
wait_for_commits "after the backup"

step "Crash PostgreSQL under load, and discard what the file system has not written"
pgbench=$load load=''
stop_postgres QUIT
# An ordinary unmount would write the page cache to the volume, and could hide a lost write.
mountpoint -q mnt || fail "the volume is not mounted"
xfs_io -x -c shutdown mnt
! touch mnt/probe 2> /dev/null || fail "the file system was not shut down"
wait_for "pgbench to end" has_ended "$pgbench"
acknowledged > db.acknowledged
umount mnt
detach db

step "Verify the volume, and compare the replicas of its snapshot"
verify db
ctl snapshot compare db@loaded

step "Verify a clone of the snapshot"
ctl snapshot clone db@loaded clone --wait
verify clone
# The clone is what a volume would be that has lost its latest writes, so the check must fail for it.
! has_all_commits clone db.acknowledged || fail "the check did not detect that the clone lacks the later commits"
echo "the check detects the $(wc -l < lost) commits that followed the snapshot as missing"

step "Verify the restored backup"
ctl backup restore db --bucket site --to restored
verify restored

step "Stop the cluster"
dev down --wipe
echo "postgres: ok ($front_end)"
