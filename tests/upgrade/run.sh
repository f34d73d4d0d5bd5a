#!/usr/bin/env bash
# Upgrades a cluster from an earlier release to this tree, rolls it back, and upgrades it again, one daemon at a time
# and under a load that verifies what it reads. Then it raises the level and checks that the old programs are refused.
# Finally it enables security under load, and prints the longest pause.
#   tests/upgrade/run.sh [0.1 | 0.2 | 0.3 [plain | secure] | 0.4 [plain | secure]]      [default: all]
# From 0.3, a clientd is upgraded too. With `secure`, the old release has already enabled security.
# PROFILE: cargo profile of the programs of this tree.
# The old programs are built once and cached in target/upgrade/COMMIT.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/lib.sh
case $* in
    0.1) old_level=11 ;;
    0.2) old_level=12 ;;
    '0.3 plain' | '0.3 secure') old_level=13 ;;
    '0.4 plain' | '0.4 secure') old_level=14 ;;
    0.3 | 0.4)
        tests/upgrade/run.sh "$1" secure
        exec tests/upgrade/run.sh "$1" plain
        ;;
    '')
        tests/upgrade/run.sh 0.4
        tests/upgrade/run.sh 0.3
        tests/upgrade/run.sh 0.2
        exec tests/upgrade/run.sh 0.1
        ;;
    *)
        echo "upgrade: '$*' is not a release; use 0.1, 0.2, 0.3, 0.4, or no argument for all" >&2
        exit 2
        ;;
esac
from=$1 security=${2:-plain}
clientds=()
[ "$old_level" -lt 13 ] || clientds=(clientd)
cargo=${CARGO:-cargo}
profile=${PROFILE:-dev}
work=${CARGO_TARGET_DIR:-target}/upgrade
programs=(metad storaged ubsctl ubs-bench)
mkdir -p "$work"
work=$(cd "$work" && pwd)
cluster=$work/cluster bin=$work/bin

show_logs() { tail_logs 8 "$cluster"/*.log && echo "--- the upgrade from $from, $security"; }
wait_pause() { sleep 0.2; }

# ---- the programs of both releases -------------------------------------------------------------

old=$(tests/upgrade/build.sh "$from")
"$cargo" build -q --profile "$profile" --workspace "${programs[@]/#/--bin=}" --bin=clientd
new=$(cd "${CARGO_TARGET_DIR:-target}/$([ "$profile" = dev ] && echo debug || echo "$profile")" && pwd)

# ---- the cluster -------------------------------------------------------------------------------

load='' served='' fio='' clientd='' host_dir=''
finish() { # stops every process that this script started
    code=$?
    trap - EXIT INT TERM
    touch "$work/stop"
    [ -z "$load" ] || wait "$load" || true
    for pid in $fio $clientd; do { kill "$pid" && wait "$pid"; } 2> /dev/null || true; done
    [ -z "$served" ] || "$new/ubsctl" volume detach served --wait --timeout 30 || true
    [ -z "$host_dir" ] || rm -rf "$host_dir"
    [ ! -e "$cluster/cluster.json" ] || "$new/ubsctl" dev down --dir "$cluster" --wipe > "$work/down.log" 2>&1 ||
        cat "$work/down.log" >&2
    exit $code
}
trap finish EXIT
trap 'exit 130' INT TERM

ctl() { "$new/ubsctl" "$@"; }
is_whole() { # every in-sync set is complete
    local shown
    shown=$(ctl volume show load -o json && ctl volume show still -o json) || return 1
    [ -z "$served" ] || shown+=$(ctl volume show served -o json) || return 1
    ! grep -q '"inSync": false' <<< "$shown"
}
has_metads() { [ "$(ctl cluster status -o json | grep -c '"role": "\(leader\|follower\)"')" = 3 ]; }
level() { # level level|goal: the current level of the cluster, or the one that `upgrade finish` raises it to
    ctl upgrade check -o json | sed -n "s/^  \"$1\": \([0-9]*\).*/\1/p"
}
exchange() { # exchange DAEMON old|new: restarts the daemon with the program of that release
    local release=$old
    [ "$2" = old ] || release=$new
    [ ! -e "$work/load.failed" ] || fail "the load: $(cat "$work/load.failed")"
    ctl dev stop --dir "$cluster" "$1"
    ln -sfn "$release/${1%%[0-9]*}" "$bin/${1%%[0-9]*}"
    ctl dev start --dir "$cluster" "$1" | sed "s/\$/, the $2 program/"
    case $1 in
        metad*) wait_for 60 "three members of metad" has_metads ;;
        clientd) wait_for 60 "clientd to serve its volume" qemu-img info -f raw "$served" ;;
        *) wait_for 120 "all replicas to be in sync" is_whole ;;
    esac
    use_served
}
quietly() { "$@" > /dev/null 2>&1; }
round=0
use_served() { # through clientd, if there is one: verifies the pattern of the previous call, and writes the next one
    [ -n "$served" ] || return 0
    timeout 120 qemu-io -f raw -c "read -q -P $round 512 1M" -c "write -q -P $((round + 1)) 512 1M" "$served" ||
        fail "the volume of clientd failed in round $round"
    round=$((round + 1))
}
check_export() { # check_export RELEASE WHEN: an export must contain the data that was written at the start
    "$1/ubsctl" snapshot export still@was --to "$work/export" --timeout 120 > "$work/export.log" 2>&1 ||
        fail "export $2: $(cat "$work/export.log")"
    "$new/ubsctl" snapshot import --from "$work/export" --to "$work/image" > "$work/export.log" 2>&1 ||
        fail "import $2: $(cat "$work/export.log")"
    [ -e "$work/image.was" ] || cp "$work/image" "$work/image.was"
    cmp "$work/image" "$work/image.was" || fail "still@was has different data $2"
    rm -f "$work/export" "$work/image"
}
refused() { # refused WORDS COMMAND...: exit code 3, and an error message that contains these words
    local words=$1 code=0 said
    shift
    said=$("$@" 2>&1) || code=$?
    if [ "$code" != 3 ] || ! grep -q "$words" <<< "$said"; then fail "$*: exit code $code, $said"; fi
    echo "$said"
}

rm -rf "$cluster" "$bin" "$work"/{stop,ledger,load.log,load.failed,export,image,image.was}
mkdir -p "$bin"
for program in "${programs[@]}" "${clientds[@]}"; do ln -s "$old/$program" "$bin/"; done
say "a $security cluster of release $from"
options=() identity=()
[ ${#clientds[@]} != 0 ] || options+=(--no-clientd)
[ "$security" = plain ] || options+=(--secure)
"$old/ubsctl" dev up --dir "$cluster" --programs "$bin" "${options[@]}" --store-bytes 1073741824 --timeout 120
UBS_METAD=$(sed -n 's/^address = "\(.*\)"/\1/p' "$cluster/metad1.toml" | paste -s -d, -)
export UBS_METAD UBS_IDENTITY=none
if [ "$security" = secure ]; then
    UBS_IDENTITY=$cluster/metad1/cluster.key
    identity=(--identity "$UBS_IDENTITY")
    token=$("$old/ubsctl" token viewer --for late --hours 24)
    "$old/ubsctl" join "$("$old/ubsctl" token admin --for operator)" --identity "$cluster/operator.pem"
    UBS_IDENTITY=$cluster/operator.pem
fi
if [ ${#clientds[@]} != 0 ]; then
    "$old/ubsctl" volume create served --size 32MiB --sector-size 512 --wait
    served=$("$old/ubsctl" volume attach served --on dev --via nbd --wait)
    use_served
fi

"$old/ubsctl" volume create still --size 32MiB --wait
ctl volume create load --size 64MiB --wait # the new ubsctl, the old metad
"$old/ubs-bench" volume "${identity[@]}" --metad "$UBS_METAD" --volume still --host before --rw write --bs 128k --once > /dev/null
"$old/ubsctl" snapshot create still@was
check_export "$old" "at first"
ctl upgrade check
[ "$(level level)" = "$old_level" ] || fail "release $from began at level $(level level), not $old_level"
new_level=$(level goal)
[ "$new_level" -gt "$old_level" ] || fail "this tree has no level after $old_level"

judged=("$new/ubs-bench" volume "${identity[@]}" --metad "$UBS_METAD" --volume load --verify "$work/ledger" --bs 16k --iodepth 8)
"${judged[@]}" --rw write --once > "$work/load.log" # this registers the host with the servers
under_load() { # attaches, reads and writes, detaches, until it is told to stop
    until [ -e "$work/stop" ]; do
        "${judged[@]}" --rw randrw --fsync 32 --ramp-time 0 --runtime 7 >> "$work/load.log" 2> "$work/load.said" ||
            { cp "$work/load.said" "$work/load.failed"; return; }
        # A resilver yields to the load, and each detach interrupts it. Let a storaged finish it before the next attach.
        for _ in $(seq 50); do
            is_whole && break
            sleep 0.2
        done
    done
}
under_load &
load=$!

metads=(metad1 metad2 metad3) storageds=(storaged1 storaged2 storaged3)
say "upgrade"
# An old metad would ignore the option, so ubsctl has to refuse it.
[ "$old_level" -ge 13 ] || refused "ubsctl upgrade finish" ctl volume create small --size 32MiB --sector-size 512
for daemon in "${metads[@]}"; do exchange "$daemon" new; done
refused "server storaged1 (storaged/.*) supports level $old_level" ctl upgrade finish
for daemon in "${storageds[@]}" "${clientds[@]}"; do exchange "$daemon" new; done
check_export "$old" "with the old ubsctl and new servers"
"$old/ubsctl" volume create by-old --size 32MiB --wait
"$old/ubs-bench" volume "${identity[@]}" --metad "$UBS_METAD" --volume by-old --host before --rw randrw --runtime 1 > /dev/null
"$old/ubsctl" volume delete by-old --yes --wait

say "rollback"
for daemon in "${clientds[@]}" "${storageds[@]}" "${metads[@]}"; do exchange "$daemon" old; done
check_export "$new" "with the new ubsctl and old servers"
refused "not \(know \|support \)\?level $new_level" ctl upgrade finish
[ "$(level level)" = "$old_level" ] || fail "a refused upgrade changed the level"

say "second upgrade"
for daemon in "${clientds[@]}" "${storageds[@]}" "${metads[@]}"; do exchange "$daemon" new; done
refused "host before" ctl upgrade finish
ctl host rm before
is_ready() { ctl upgrade check -o json | grep -q '"ready": true'; }
wait_for 60 "all daemons to report to the new leader" is_ready
ctl upgrade check
ctl upgrade finish
[ "$(level level)" = "$new_level" ] || fail "the cluster is at level $(level level), not $new_level"

say "release $from is refused and does no harm"
ctl dev stop --dir "$cluster" metad3
ln -sfn "$old/metad" "$bin/metad"
# The daemon exits, either before `dev start` has returned or just afterwards.
start_refused() { ctl dev start --dir "$cluster" "$1" || say "$1 has exited"; }
says() { tail -n 1 "$cluster/$1.log" | grep -q "$2"; }
start_refused metad3
wait_for 30 "metad3 to log the remedy" says metad3 "upgrade this program"
ln -sfn "$new/metad" "$bin/metad"
ctl dev start --dir "$cluster" metad3
wait_for 60 "three members of metad" has_metads
ctl dev stop --dir "$cluster" storaged3
ln -sfn "$old/storaged" "$bin/storaged"
start_refused storaged3
wait_for 30 "storaged3 to log the remedy" says storaged3 "install the release that metad runs"
ln -sfn "$new/storaged" "$bin/storaged"
ctl dev start --dir "$cluster" storaged3
wait_for 120 "all replicas to be in sync" is_whole

say "all data is intact"
touch "$work/stop"
wait "$load"
load=
[ ! -e "$work/load.failed" ] || fail "the load: $(cat "$work/load.failed")"
"${judged[@]}" --rw read --once
ctl snapshot create load@end
ctl snapshot compare load@end
ctl snapshot compare still@was
check_export "$new" "after the upgrade"
use_served
[ -z "$served" ] || ctl volume detach served --wait
served=

if [ "$security" = secure ]; then
    say "security is still required, and a token of release $from is valid"
    if quietly ctl volume ls --identity none; then fail "the cluster accepts plaintext"; fi
    ctl join "$token" --identity "$cluster/late.pem"
    ctl volume ls --identity "$cluster/late.pem"
    ctl meta fsck
    echo "upgrade from $from, secure: ok"
    exit
fi

say "security is enabled under load"
ctl host rm ubs-bench # it has no certificate
host_dir=$(mktemp -d) # a short path, for the sockets
metrics=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
cat > "$host_dir/clientd.toml" << END
name = "host"
data_dir = "$host_dir/data"
runtime_dir = "$host_dir/run"
metrics_listen = "$metrics"
metad = ["${UBS_METAD//,/\", \"}"]
ublk.enabled = false
END
"$new/clientd" --config "$host_dir/clientd.toml" 2> "$cluster/clientd.log" &
clientd=$!
has_metric() { curl -fsS "http://$metrics/metrics" | grep -x "$1" > /dev/null; }
has_associations() { has_metric "ubs_host_associations{kind=\"$1\"} 3"; }
has_host() { ctl host ls -o name | grep -qx host; }
wait_for 30 "clientd to register" has_host
uri=$(ctl volume attach load --on host --via nbd --wait)
fio --name=load --ioengine=nbd --uri="$uri" --rw=randwrite --bs=16k --iodepth=8 --rate_iops=500 --loops=1000000 \
    --verify=crc32c --verify_backlog=256 --verify_fatal=1 --aux-path="$host_dir" --eta=never \
    --output-format=terse --terse-version=3 > "$cluster/fio.log" 2>&1 &
fio=$!
wait_for 30 "fio to write" has_metric 'ubs_volume_events_total{.*kind="writes"} [1-9][0-9]*'
ctl security begin --data-dir "$cluster/metad1" > /dev/null
export UBS_IDENTITY=$cluster/metad1/cluster.key
for member in 2 3; do ctl join "$(ctl token metad --for "$member")" --data-dir "$cluster/metad$member" > /dev/null; done
wait_for 120 "the host to authenticate to all servers" has_associations clear
wait_for 120 "plaintext to end" ctl security require
ctl security wire encrypted
wait_for 120 "the host to encrypt all associations" has_associations encrypted
wait_for 120 "all replicas to be in sync" is_whole
kill "$fio" || fail "fio ended early"
wait "$fio" || true # the signal determines its exit code, and its report has the result
fio=
# The fields are the error, and the longest completion latencies of reads and writes in microseconds.
read -r error pause_us <<< "$(awk -F';' 'NF > 120 { print $5, ($15 > $56 ? $15 : $56) }' "$cluster/fio.log")"
[ "$error" = 0 ] || fail "fio reports an error"
echo "the longest pause while security was enabled: $((pause_us / 1000)) ms"
ctl snapshot create load@secure
ctl volume detach load --wait
ctl snapshot compare load@secure
check_export "$new" "with security required"
ctl meta fsck
ctl upgrade check
echo "upgrade from $from: ok"
