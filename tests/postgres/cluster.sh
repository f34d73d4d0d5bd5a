# shellcheck shell=sh disable=SC2154 # The caller sets $here, $front_end and $archive.
# The cluster of a scenario. Sourcing this file enters a new directory, which is removed at the exit, and unpacks
# PostgreSQL there.

export LC_ALL=C
# Never act on the user's own cluster.
unset UBS_METAD UBS_IDENTITY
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

dev() { ubsctl dev "$@" --dir cluster --timeout $limit_s; }
ctl() { ubsctl --config cluster/ubsctl.toml --timeout $limit_s "$@"; }
volume_field() { ctl volume show "$1" -o json | sed -n "s/.*\"$2\": \"\([^\"]*\).*/\1/p" | head -n 1; }
start_cluster() {
    dev up --store-bytes 512MiB
    export_metad dev status
    touch cluster/ubsctl.toml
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

# Not in the checkout, which the database user may be unable to enter.
work=$(mktemp -d "${TMPDIR:-/var/tmp}/ublkstor-postgres.XXXXXX")
cd "$work" || exit
work=$PWD
trap clean_up EXIT
trap 'exit 130' INT TERM HUP PIPE
install_postgres "$archive"
prepare_directory
