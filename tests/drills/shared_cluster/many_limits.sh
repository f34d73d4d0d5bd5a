#!/usr/bin/env bash
# 32 volumes at the lowest limits have 4096 waiting requests of 128 KiB, and clientd has 192 such buffers. If waiting
# requests held them, each request of a volume without a limit would wait for hundreds of others.
. tests/drills/shared_cluster/common.sh
export UBS_CLIENTD__REACTORS=1
create_cluster 1 1 320MiB
# clientd also retains the buffers of completed writes until their flush.
request_buffer_bytes() {
    metrics_page clientd | awk '/^ubs_host_buffer_bytes/ { sum += $2 } /^ubs_volume_retained_bytes/ { sum -= $2 } END { printf "%.0f\n", sum }'
}
shape=(--size 4MiB --shard 4MiB --replicas 1 --stride 1 --wait)
uris=()
for n in {1..32}; do
    ubsctl volume create "v$n" "${shape[@]}" --iops-max 100 --bytes-per-s-max 8MiB
    uris[n]=$(attach "v$n")
done
ubsctl volume create free "${shape[@]}"
uri=$(attach free)

for n in {1..32}; do
    pattern=randread
    [ "$n" -gt 4 ] || pattern=randwrite
    start_fio "v$n" "${uris[n]}" $((seconds + 10)) --bs=128k --iodepth=128 --rw=$pattern
done
start_fio free "$uri" $((seconds + 10)) --bs=128k --rate_iops=50
from=$(($(now_ms) + 9000))
to=$((from + seconds * 1000))
sleep 9
bytes=$(for _ in $(seq "$seconds"); do request_buffer_bytes; sleep 1; done | sort -n | sed -n "$((seconds / 2 + 1))p")
wait_for_background

rates=$(for n in {1..32}; do iops_between "v$n" $from $to; done | sort -n)
iops=$(iops_between free $from $to)
say "the volume without a limit: $iops of 50 IOPS"
# The machine must be able to transfer 256 MiB/s.
check_near "IOPS of the fastest volume" "$(tail -n 1 <<< "$rates")" 64 5
check_near "IOPS of the slowest volume" "$(head -n 1 <<< "$rates")" 64 5
say "the median of the buffers of requests: $((bytes >> 10)) KiB"
# Each connection holds up to 144 KiB, and each volume may have one admitted request.
[ "$bytes" -le $((33 * (144 + 128) << 10)) ] || fail "waiting requests hold buffers"
[ "$iops" -ge 40 ] || fail "the throttled volumes delay the volume without a limit"
echo "32 throttled volumes had no error, and did not delay another volume"
