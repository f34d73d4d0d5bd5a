# shellcheck shell=sh disable=SC2154 # The caller sets $here, $limit_s and $device.
# PostgreSQL on the volume `db`, its load and its checks. All files are in the current directory.
# The caller sets $here to this file's directory, sources tests/lib.sh and either nbd.sh or ublk.sh, and defines
# `ctl` and `attach_device`.

# Never act on the user's own database.
for name in $(env | sed -n 's/^\(PG[A-Z_]*\)=.*/\1/p'); do unset "$name"; done
# PostgreSQL refuses to run as root.
user=65534
pgbench='' server=''

has_started() { # has_started PID COMMAND...: the command tests whether the process is ready
    is_running "$1" || fail "a process ended during its start"
    shift
    "$@"
}
detach_device() {
    close_device
    ctl volume detach "$1" --wait
}

install_postgres() { # install_postgres ARCHIVE
    umask 022
    tar -xf "$1"
    PATH=$(echo "$PWD"/usr/lib/postgresql/*/bin):$PATH:/usr/sbin:/sbin
}
prepare_directory() {
    chmod 755 .
    mkdir -m 700 mnt socket
    chown $user:$user socket
    export PGHOST="$PWD/socket" PGUSER=postgres PGDATABASE=postgres TZ=GMT
}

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
    wait_for "$limit_s" "PostgreSQL to start" has_started $server pg_isready --quiet --timeout="$limit_s"
}
stop_postgres() { # stop_postgres SIGNAL: INT writes a checkpoint, and QUIT writes nothing
    kill "-$1" "$server"
    wait_for "$limit_s" "PostgreSQL to stop" has_ended "$server"
    wait "$server" || fail "PostgreSQL exited with code $?"
    server=''
}

acknowledged() { sed -n 's/^committed //p' pgbench.out; }
has_commits() { [ "$(acknowledged | wc -l)" -ge "$1" ]; }
wait_for_commits() { # wait_for_commits WHEN [COUNT]
    wait_for "$limit_s" "commits $1" has_commits $(($(acknowledged | wc -l) + ${2:-100}))
    # pgbench continues as long as one of its clients is left.
    [ ! -s pgbench.log ] || fail "pgbench reported an error $1"
    echo "pgbench commits $1: $(acknowledged | wc -l) so far"
}
has_all_commits() { # has_all_commits VOLUME FILE: writes the commits that the volume lacks to the file `lost`
    sort "$2" | comm -23 - "$1.ledger" > lost || fail "cannot compare $2 with the ledger of $1"
    [ ! -s lost ]
}
verify() { # verify VOLUME: recovers its database, which must hold the commits in VOLUME.acknowledged
    attach_device "$1"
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
    detach_device "$1"
    echo "$1 has all $(wc -l < "$1.acknowledged") acknowledged commits, and passes pg_amcheck, pg_checksums and e2fsck"
}

create_database() {
    mke2fs -q -t ext4 -b 4096 "$device"
    mount -t ext4 "$device" mnt
    mkdir mnt/data
    chown $user:$user mnt/data
    (exec_as_user initdb --data-checksums --wal-segsize=1 --no-locale --no-sync --auth=trust --username=postgres mnt/data) > initdb.log 2>&1 ||
        fail "initdb failed"
    sync -f mnt/data
    start_postgres
    sql "$(cat "$here/schema.sql")"
}
start_pgbench() { # start_pgbench TRANSACTIONS_PER_SECOND
    : > pgbench.out
    # The rate limits the growth of the ledger on a fast machine.
    pgbench --no-vacuum --client=4 --rate="$1" --time=31536000 --define=number=0 --file="$here/transaction.sql" \
        >> pgbench.out 2> pgbench.log &
    pgbench=$!
}
crash_database() { # leaves `db` ready for `verify`
    ending=$pgbench pgbench=''
    stop_postgres QUIT
    # An ordinary unmount would write the page cache to the volume, and could hide a lost write.
    mountpoint -q mnt || fail "the volume is not mounted"
    xfs_io -x -c shutdown mnt
    ! touch mnt/probe 2> /dev/null || fail "the file system was not shut down"
    wait_for "$limit_s" "pgbench to end" has_ended "$ending"
    acknowledged > db.acknowledged
    umount mnt
    detach_device db
}
abort_database() { # cleans up after a failure; call it with `set +e`
    [ -z "$pgbench" ] || kill -KILL "$pgbench"
    unblock_device
    [ -z "$server" ] || { kill -QUIT "$server"; wait "$server"; }
    umount --lazy mnt
    close_device
}
