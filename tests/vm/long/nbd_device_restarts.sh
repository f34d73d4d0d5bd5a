#!/bin/sh
# fio verifies on ext4 on /dev/nbdN while clientd is killed repeatedly, once for a long time, and the volume grows. There
# must be no error. The script prints how long after each takeover a read from before the kill completed.
# UBS_TEST_KILLS and UBS_TEST_OUTAGE_SECONDS apply to each of the IO drivers in UBS_TEST_IO.
# vm: cluster limit=1800
# shellcheck disable=SC2034,SC2154 # the sourced files read $stores and $UBS_TEST_DRIVER, and set $dir and $dev
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

outage=${UBS_TEST_OUTAGE_SECONDS:-60}
# Requests are meant to wait for the whole outage.
echo $((outage + 60)) > /proc/sys/kernel/hung_task_timeout_secs
stores=1 UBS_TEST_DRIVER=nbd
new_cluster --metads 1
mkdir -p /mnt/v
takeovers() { grep -c 'taking over the device' "$dir/clientd.log" || true; }
has_taken_over() { [ "$(takeovers)" -gt "$1" ]; }
size_is() { [ "$(blockdev --getsize64 "$dev")" = $(($1 << 20)) ]; }

kill_clientd() { # kill_clientd SECONDS
    before=$(takeovers)
    # While clientd is frozen, fio's whole queue is sent and stays unanswered.
    kill -STOP "$(pid_of clientd)"
    dd if="$dev" of=/dev/null bs=4k count=1 iflag=direct 2> /dev/null &
    reader=$!
    ubsctl dev kill --dir "$dir" clientd > /dev/null
    sleep "$1"
    ubsctl dev start --dir "$dir" clientd > /dev/null
    started=$(uptime_ms)
    wait_for 120 "the takeover" has_taken_over "$before"
    ready=$(uptime_ms)
    wait $reader || fail "a read from before the kill has failed"
    resumed=$(uptime_ms)
    echo "IO resumed $((resumed - ready)) ms after the takeover, and $((resumed - started)) ms after the start"
    moves "the takeover"
}

for io in ${UBS_TEST_IO:-uring poll}; do
    say "io = $io"
    export UBS_CLIENTD__IO="$io"
    ubsctl dev stop --dir "$dir" clientd > /dev/null
    ubsctl dev start --dir "$dir" clientd > /dev/null
    ubsctl volume create "$io" --size 64MiB --wait --timeout 60 || fail "create"
    attach "$io" dev
    same "the resend interval" 1000 "$(cat "/sys/block/${dev##*/}/queue/io_timeout")"
    mkfs.ext4 -q -F "$dev"
    mount "$dev" /mnt/v
    fio --name=v --thread --filename=/mnt/v/data --size=8M --rw=randwrite --bs=16k --direct=1 --ioengine=libaio \
        --iodepth=16 --rate_iops=100 --loops=1000000 --verify=crc32c --verify_backlog=64 --verify_fatal=1 \
        --trigger-file=/tmp/stop --eta=never > /tmp/verify.out 2>&1 &
    verify=$!
    fio_writes() { [ "$(du -k /mnt/v/data | cut -f1)" -gt 0 ]; }
    wait_for 120 "fio to start" fio_writes
    moves "the beginning"
    kill_clientd "$outage"
    for _ in $(seq 2 "${UBS_TEST_KILLS:-10}"); do kill_clientd 0; done

    say "the volume grows, also while clientd is stopped"
    ubsctl volume grow "$io" --size 96MiB --wait --timeout 60 || fail "grow"
    wait_for 60 "the device to grow" size_is 96
    ubsctl dev stop --dir "$dir" clientd > /dev/null
    ubsctl volume grow "$io" --size 128MiB || fail "grow"
    ubsctl dev start --dir "$dir" clientd > /dev/null
    wait_for 120 "the device to grow" size_is 128
    resize2fs "$dev" || fail "resize2fs"
    moves "the growth"

    stop_fio $verify
    umount /mnt/v
    e2fsck -fn "$dev" > /tmp/fsck.out 2>&1 || { cat /tmp/fsck.out; fail "the file system is corrupt"; }
    ubsctl volume detach "$io" --wait --timeout 60 || fail "detach"
done
! dmesg | grep 'I/O error, dev nbd' || fail "the kernel reported IO errors"
# shellcheck disable=SC2086 # one volume for each word
same_replicas ${UBS_TEST_IO:-uring poll}
cluster_down
