#!/usr/bin/env bash
# Measures the limits of a volume over NBD, compares `ubsctl top` with fio, and counts the wake-ups of an idle clientd.
. tests/drills/shared_cluster/common.sh
create_cluster 1 1 128MiB
ubsctl volume create data --size 16MiB --replicas 1 --stride 1 --wait
uri=$(attach data)

measure() { # measure SECONDS [FIO_OPTION...]: sets $iops
    run=$((${run:-0} + 1))
    start_fio "run$run" "$uri" $(($1 + 2)) "${@:2}"
    wait_for_background
    iops=$(steady_iops "run$run")
}
switches() { awk '/^voluntary_ctxt_switches/ { n += $2 } END { print n }' /proc/"$(pid_of clientd)"/task/*/status; }
# 30 s is a multiple of the intervals of reports and keep-alives. Two reports pass before the count begins.
idle_wakeups() {
    local before
    sleep 10
    before=$(switches)
    sleep 30
    echo $(($(switches) - before))
}
log_index() { query '.items[0].appliedIndex' cluster status; }
# A store that has changed records its open ID within 6 s.
log_is_quiet() { index=$(log_index) && sleep 7 && [ "$(log_index)" = "$index" ]; }

measure 2
[ "$iops" -ge 1200 ] || { echo "needs 1200 IOPS at queue depth 1, but reaches $iops; use PROFILE=release"; exit 77; }
unlimited_wakeups=$(idle_wakeups)

ubsctl volume set data --bytes-per-s-max 20MiB
measure "$seconds" --bs=128k --iodepth=8
check_near "KiB/s" $((iops * 128)) $((20 << 10)) 5
ubsctl volume set data --iops-max 1000 --bytes-per-s-max 0
measure "$seconds"
check_near "IOPS at queue depth 1" "$iops" 1000 5

wakeups=$(idle_wakeups)
say "idle wake-ups in 30 s: $wakeups with a limit, $unlimited_wakeups without"
# A wake-up may come in two parts. A timer with a period of two seconds would exceed this margin.
[ "$wakeups" -le $((unlimited_wakeups + 12)) ] || fail "the limit wakes an idle clientd"

measure "$seconds" --iodepth=128 --rw=randrw --rwmixread=80
check_near "IOPS of reads and writes at queue depth 128" "$iops" 1000 5

say "top, and a change of the limit under load"
ubsctl volume detach data --wait # clears the write-intent bits, which would change the store later
uri=$(attach data)
wait_for 180 "a quiet log" log_is_quiet
index=$(log_index)
start_fio change "$uri" 25 --iodepth=128
# The burst lasts a second, and two report intervals follow.
sleep 11
rates=$(query '.items[0].rates | [.readIops, .readBytesPerSecond] | map(round) | @tsv' top)
shown=$(now_ms)
[ "$(log_index)" = "$index" ] || fail "the rates have added entries to the Raft log"
changed=$(now_ms)
ubsctl volume set data --iops-max 400
wait_for_background
iops=$(iops_between change $((shown - 5000)) "$shown")
read -r top_iops top_bytes <<< "$rates"
check_near "IOPS in top" "$top_iops" "$iops" 10
check_near "bytes per second in top" "$top_bytes" $((iops * 4096)) 10
check_near "IOPS from 2 s after the change" "$(iops_between change $((changed + 2000)) $((changed + 7000)))" 400 5

say "clientd is killed and restarted"
dev kill clientd
dev start clientd
wait_for 60 "the export" fio --name=probe --ioengine=nbd --uri="$uri" --size=4k
measure 5 --iodepth=16
check_near "IOPS after the restart" "$iops" 400 5

ubsctl volume set data --iops-max 0
measure 2 --iodepth=16
[ "$iops" -gt 1000 ] || fail "the volume reaches only $iops IOPS after its limit was removed"
echo "the limits held within 5 %, and top agreed with fio"
