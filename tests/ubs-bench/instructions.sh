#!/usr/bin/env bash
# Counts clientd's user-space instructions for each 4 KiB NBD request, at queue depth 1 with three replicas.
#   tests/ubs-bench/instructions.sh PROGRAMS      a folder with metad, storaged, clientd and ubsctl
# N: requests in a round [3000]. ROUNDS [3]. LIMIT: the volume's --iops-max [none].
# It needs fio and valgrind. clientd uses io = "poll" under callgrind.
set -euo pipefail
PATH=$(realpath "$1"):$PATH
n=${N:-3000} work=$(mktemp -d /var/tmp/instructions.XXXXXX) pid=''
dir=$work/c
export UBS_DEV_LOOPBACK=127.77.$(($$ / 256 % 256)).$(($$ % 256)) UBS_CLIENTD__UBLK__ENABLED=false
export UBS_METAD=$UBS_DEV_LOOPBACK:7700
unset UBS_IDENTITY
finish() {
    local code=$?
    [ $code = 0 ] || tail -n 20 "$work"/*.log >&2 || true
    [ -z "$pid" ] || kill -9 "$pid" || true
    ubsctl dev down --dir "$dir" --wipe > /dev/null && rm -rf "$work"
}
trap finish EXIT
ubsctl dev up --dir "$dir" --metads 1 --storageds 3 --store-bytes 128MiB > /dev/null
UBS_METAD=$(sed -n 's/^address = "\(.*\)"/\1/p' "$dir/metad1.toml")
ubsctl dev stop clientd --dir "$dir" > /dev/null
sed -i '/^io = /d; /^reactors = /d; 1i io = "poll"\nreactors = 1' "$dir/clientd.toml"
valgrind --tool=callgrind --callgrind-out-file="$work/out" clientd --config "$dir/clientd.toml" > "$work/clientd.log" 2>&1 &
pid=$!
ubsctl volume create v --size 8MiB ${LIMIT:+--iops-max "$LIMIT"} --wait > /dev/null
uri=$(ubsctl volume attach v --on dev --via nbd --wait --timeout 180)
load() { timeout 300 fio --name=x --ioengine=nbd --uri="$uri" --bs=4k --rw="$1" --norandommap --io_size=$(($2 * 4))k > "$work/fio.log"; }
load write 2048
dump=0
for rw in randread randwrite; do
    for _ in $(seq "${ROUNDS:-3}"); do
        vgdb --pid=$pid zero > "$work/vgdb.log" 2>&1
        load $rw "$n"
        vgdb --pid=$pid dump > "$work/vgdb.log" 2>&1
        dump=$((dump + 1))
        awk -v rw=$rw -v n="$n" '/^totals:/ { printf "%s %.0f instructions per request\n", rw, $2 / n }' "$work/out.$dump"
    done
done
