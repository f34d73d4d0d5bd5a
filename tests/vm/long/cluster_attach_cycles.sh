#!/bin/sh
# A volume is attached and detached many times, as short jobs would do. It always has its data, and no daemon leaks
# files or memory.
# UBS_TEST_CYCLES: the number of cycles.
# vm: build=metad build=storaged build=clientd build=ubsctl mem=3G limit=7200 disk=4G,serial=cluster
# vm: file=tests/vm/guest/cluster.sh:/usr/lib/ubs/cluster.sh
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

cycles=${UBS_TEST_CYCLES:-1000}
new_cluster --metads 1
ubsctl volume create v --size 64MiB --wait

cycle() { # cycle NUMBER: checks the data that the previous cycle wrote
    attach v dev
    same "the data in cycle $1" "$(($1 - 1))" "$(dd if="$dev" bs=4k count=1 iflag=direct 2> /dev/null | head -n 1)"
    yes "$1" | dd of="$dev" bs=4k count=1 iflag=fullblock oflag=direct 2> /dev/null # the detach must flush this
    ubsctl volume detach v --wait > /dev/null || fail "detach $1"
}
attach v dev
yes 0 | dd of="$dev" bs=4k count=1 iflag=fullblock oflag=direct 2> /dev/null
ubsctl volume detach v --wait > /dev/null

# Open files and memory, in KiB, of each daemon.
sizes() { daemons | while read -r name pid; do echo "$name $(ls /proc/$pid/fd | wc -l) $(awk '/VmRSS/ {print $2}' /proc/$pid/status)"; done; }
warm=$((cycles / 10 + 10))
for i in $(seq "$warm"); do cycle "$i"; done
sizes > /tmp/before
for i in $(seq $((warm + 1)) $((warm + cycles))); do cycle "$i"; done
sizes > /tmp/after
awk -v cycles="$cycles" '
    NR == FNR {files[$1] = $2; kib[$1] = $3; next}
    {
        printf "%-10s %4d files, %7d KiB; before %d, %d\n", $1, $2, $3, files[$1], kib[$1]
        # Allow for one or two transient connections. metad retains events and its log, up to their limits.
        if ($2 > files[$1] + 4) bad = bad " " $1 ":files"
        if ($1 !~ /^metad/ && $3 > kib[$1] + 2048 + 2 * cycles) bad = bad " " $1 ":memory"
    }
    END {if (bad != "") {print "grown:" bad; exit 1}}' /tmp/before /tmp/after || fail "a daemon leaks files or memory"
cluster_down
