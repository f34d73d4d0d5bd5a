#!/usr/bin/env bash
# Measures the NBD front end as ratios within one run: the medians of alternating pairs (`make bench-nbd`).
# UBS_BENCH_PAIRS and UBS_BENCH_SECONDS set the number of pairs and the length of each sample.
set -euo pipefail
cd "$(dirname "$0")/../.."
export TMPDIR=${TMPDIR:-/dev/shm}
. tests/nbd/cluster.sh
pairs=${UBS_BENCH_PAIRS:-9}
seconds=${UBS_BENCH_SECONDS:-1}

# Each of these prints the IOPS of 4 KiB requests at queue depth 32.
with_fio() { # with_fio URI RW
    fio --name=bench --ioengine=nbd --uri="$1" --rw="$2" --bs=4k --iodepth=32 --time_based --runtime="$seconds" \
        --ramp_time=500ms --output-format=terse --terse-version=3 | awk -F';' 'NF > 120 { print $8 + $49 }'
}
in_process() { # in_process RW: the volume core without any front end
    ubs-bench volume --metad "$UBS_METAD" --volume direct --rw "$1" --iodepth 32 --runtime "$seconds" --json |
        grep -o '"iops": *[0-9]*' | head -n 1 | tr -dc '0-9\n'
}
beside_a_stalled_client() { # beside_a_stalled_client URI RW
    local stalled
    python3 tests/nbd/never_reads.py "$cluster/clientd/run/nbd.sock" stalled > "$work/stalled" &
    stalled=$!
    wait_for $limit_s "the stalled client" grep stalled "$work/stalled"
    with_fio "$@"
    kill "$stalled" || fail "the stalled client ended early"
    : > "$work/stalled"
}

median() { sort -g | awk '{ all[NR] = $1 } END { printf "%s", all[int((NR + 1) / 2)] }'; }
compare() { # compare TITLE COMMAND... -- BASELINE...
    local title=$1 ours=() a b
    shift
    while [ "$1" != -- ]; do ours+=("$1") && shift; done
    shift
    for _ in $(seq "$pairs"); do
        a=$("${ours[@]}") b=$("$@")
        { [ "$a" -gt 0 ] && [ "$b" -gt 0 ]; } || fail "no result for: $title"
        awk -v a="$a" -v b="$b" 'BEGIN { printf "%d %d %.2f\n", a, b, a / b }'
    done > "$work/pairs"
    printf '| %s | %s | %s | %s (%s to %s) |\n' "$title" "$(cut -d' ' -f1 "$work/pairs" | median)" \
        "$(cut -d' ' -f2 "$work/pairs" | median)" "$(cut -d' ' -f3 "$work/pairs" | median)" \
        "$(cut -d' ' -f3 "$work/pairs" | sort -g | head -n 1)" "$(cut -d' ' -f3 "$work/pairs" | sort -g | tail -n 1)"
}

start_cluster 1GiB
# With one reactor, the stalled client competes for the same buffers as the measured one, in any order of attaches.
dev stop clientd
sed -i '/^reactors = /d' "$cluster/clientd.toml"
dev start clientd
large=$(new_volume large 64MiB)
new_volume stalled 64MiB > /dev/null
must ubsctl volume create direct --size 64MiB --wait
must ubs-bench volume --metad "$UBS_METAD" --volume direct --rw write --bs 128k --iodepth 8 --once
must qemu-io -f raw -c 'write -P 1 0 64M' "$large"

echo "| 4 KiB, queue depth 32, three replicas | IOPS | baseline | ratio |"
echo "|---|---|---|---|"
for rw in randread randwrite; do
    compare "$rw: NBD / \`ubs-bench volume\`" with_fio "$large" $rw -- in_process $rw
done
compare "randread: beside a client that never reads / alone" beside_a_stalled_client "$large" randread -- with_fio "$large" randread
