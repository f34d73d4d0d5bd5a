# Shared functions of the drills, which source this file first. Each drill has its own cluster in $DRILL_DIR, in which a
# daemon represents a machine. A load on the volume `data` verifies every read: `ubs-verify` on the volume's device if
# ublk is available, otherwise `ubs-bench`, which attaches the volume without a device. The operator's commands must
# appear verbatim in the manual.
set -eu
work=${DRILL_DIR:?run tests/drills/run.sh}
pages=${DRILL_PAGES:-docs/operating}
dir=$work/cluster
machine= load= gap=0 copies=3 disks=1

say() { printf '\n== %s\n' "$*"; }
now() { cut -d. -f1 /proc/uptime; }
fail() {
    for _log in "$dir"/*.log; do
        [ ! -e "$_log" ] || { echo "--- $_log"; tail -n 12 "$_log"; }
    done
    printf 'FAILED: %s\n' "$*"
    exit 1
}
wait_for() { # wait_for SECONDS WHAT COMMAND...
    _until=$(($(now) + $1)) _what=$2
    shift 2
    until "$@" > "$work/waits.out" 2>&1; do
        [ "$(now)" -lt $_until ] || { cat "$work/waits.out"; fail "timed out waiting for $_what"; }
        sleep 0.3
    done
}
field() { # field NAME: the first value of a JSON field, from standard input
    sed -n "s/.*\"$1\" *: *\"\{0,1\}\([^\",]*\).*/\1/p" | head -n 1
}

# manual COMMAND [OLD=NEW...]: runs a command from the manual, with its example names replaced. If `--wait` times out,
# the command is repeated.
manual() {
    _command=$1
    shift
    grep -qF -- "$_command" "$pages"/*.md || fail "the manual does not contain the command: $_command"
    for _name; do _command=$(printf '%s\n' "$_command" | sed "s|${_name%%=*}|${_name#*=}|g"); done
    echo "\$ $_command"
    for _try in 1 2 3 4 5 6 7 8 9 10; do
        _code=0
        eval "$_command" || _code=$?
        [ $_code = 4 ] || break
    done
    [ $_code = 0 ] || fail "$_command: exit code $_code"
}
ssh() {
    machine=$1
    shift
    "$@"
}
systemctl() { # systemctl VERB ...: acts on the daemon that $machine names
    case $1 in
        start | enable) ubsctl dev start "$machine" --dir "$dir" ;;
        stop | disable) ubsctl dev stop "$machine" --dir "$dir" ;;
        restart) systemctl stop && systemctl start ;;
    esac
}
runuser() { # runuser -u USER -- COMMAND...
    shift 3
    "$@"
}

finish() {
    _code=$?
    trap - EXIT INT TERM
    [ -z "$load" ] || kill -9 "$load" 2> /dev/null || true
    [ ! -e "$dir/cluster.json" ] || ubsctl dev down --dir "$dir" --wipe > "$work/down.out" 2>&1 || cat "$work/down.out"
    exit $_code
}
trap finish EXIT
trap 'exit 130' INT TERM

has_ublk() { [ -c /dev/ublk-control ]; }

# begin SERVERS [OPTION...]: starts a cluster and a load on a new volume, by default with three replicas on three
# servers. Each server has $disks stores.
begin() {
    _servers=$1
    shift
    [ $# -gt 0 ] || set -- --stride 3
    has_ublk && _clientd= || _clientd=--no-clientd
    ubsctl dev up --dir "$dir" --storageds "$_servers" --stores "$disks" --store-bytes 512MiB --timeout 300 $_clientd
    UBS_METAD=$(sed -n 's/^address = "\(.*\)"/\1/p' "$dir/metad1.toml" | paste -s -d, -)
    export UBS_METAD
    ubsctl volume create data --size 128MiB "$@" --wait
    load_begins --fresh
    wait_for 120 "data on the stores" holds 64
}
holds() { [ "$(ubsctl store ls -o json | awk -F'[:,]' '/"usedBytes"/ {sum += $2} END {print int(sum / 1048576)}')" -ge "$1" ]; }

load_begins() { # load_begins [--fresh]: --fresh means that the volume contains only zeroes
    if has_ublk; then
        ubsctl volume attach data --on dev --wait --timeout 300
        _device=$(ubsctl volume show data -o json | field device)
        ubs-verify run "$_device" --journal "$work/journal" "$@" --rate 300 --depth 8 -o json > "$work/load.out" 2>&1 &
    else
        ubs-bench volume --metad "$UBS_METAD" --volume data --host load --verify "$work/ledger" --rw randrw --bs 16k \
            --iodepth 8 --fsync 32 --ramp-time 0 --runtime 86400 --json > "$work/load.out" 2>&1 &
    fi
    load=$!
    wait_for 60 "the load to begin" has_begun # until then, the load could miss a signal
}
has_begun() {
    if has_ublk; then [ -s "$work/journal" ]; else [ "$(ubsctl volume show data -o json | field attachedOn)" = load ]; fi
}
load_lives() { kill -0 "$load" 2> /dev/null || { cat "$work/load.out"; fail "the load has ended $1"; }; }
# load_ends: stops the load, and checks that it saw no error, wrong data or long stall. $gap is the longest stall in ms.
load_ends() {
    load_lives "early"
    kill -TERM "$load"
    _code=0
    wait "$load" || _code=$?
    load=
    [ $_code = 0 ] || { cat "$work/load.out"; fail "the load: exit code $_code"; }
    _gap=$(tr , '\n' < "$work/load.out" | sed -n 's/.*"longest_\{0,1\}[gG]ap_\{0,1\}[mM]s" *: *\([0-9]*\).*/\1/p' | sort -n | tail -n 1)
    [ "$_gap" -le "$gap" ] || gap=$_gap
    [ "$gap" -lt "${DRILL_GAP_MS:-30000}" ] || fail "no request completed for $gap ms"
    ! has_ublk || ubsctl volume detach data --wait --timeout 300
}

# end SUMMARY: reads all data again, checks that the replicas are identical, and prints the summary.
end() {
    load_ends
    if has_ublk; then
        ubsctl volume attach data --on dev --wait --timeout 300
        ubs-verify check "$(ubsctl volume show data -o json | field device)" --journal "$work/journal" --since clean
        ubsctl volume detach data --wait --timeout 300
    else
        ubs-bench volume --metad "$UBS_METAD" --volume data --host load --verify "$work/ledger" --rw read --bs 16k --iodepth 8 --once
    fi
    wait_for 120 "$copies replicas in sync" in_sync $copies
    ubsctl snapshot create data@end --timeout 300
    manual 'ubsctl snapshot compare data@tue' tue=end
    ubsctl meta fsck
    echo "$1; the load never waited longer than $gap ms" | tee "$work/summary"
}
in_sync() { [ "$(ubsctl volume show data -o json | grep -c '"inSync": true')" -ge "$1" ]; }

# store_of SERVER: prints the names of the server's stores, as `ubsctl store ls` shows them.
store_of() { ubsctl store ls --no-headers | awk -v server="$1" '$2 ~ server {print $1}'; }
store_is() { ubsctl store ls --no-headers | grep -q "^$1 .* $2\( \|$\)"; }
