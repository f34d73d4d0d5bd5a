#!/bin/sh
# A read or write of 1 MiB is one request of the kernel and eight of the server. A takeover with such requests in flight
# loses no data, and a device with the 128 KiB limit of release 0.3 keeps it. clientd creates devices with 1 MiB.
# vm: build=ublk/ram_disk build=metad build=storaged build=clientd build=ubsctl
# vm: mem=3G limit=600 disk=4G,serial=cluster alone
# vm: file=tests/vm/guest/cluster.sh:/usr/lib/ubs/cluster.sh
# shellcheck disable=SC1091,SC2154 # these files exist in the guest only, and set $dir and $dev
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

modprobe ublk_drv
out=/tmp/ram_disk.out

serve() { # serve OPTIONS...: sets $pid and $dev
    : > $out
    ram_disk "$@" > $out 2>&1 &
    pid=$!
    wait_for 60 "the disk" grep -q '^live ' $out
    dev=$(sed -n 's/^live //p' $out)
}
count() { awk -v field="$1" '{print $field}' "/sys/block/${dev##*/}/stat"; }
is_writing() { [ "$(awk '{print $2}' "/sys/block/${dev##*/}/inflight")" -gt 0 ]; }

# check_requests KIB: writes and verifies 8 MiB, which must take requests of this size. fio aligns its buffers to pages.
check_requests() {
    same "the largest request in KiB" "$1" "$(cat "/sys/block/${dev##*/}/queue/max_sectors_kb")"
    reads=$(count 1) writes=$(count 5)
    fio_verify "$dev" 8M --bs=1M --iodepth=1 --offset=16M
    same "reads of the kernel" $((8192 / $1)) $(($(count 1) - reads))
    same "writes of the kernel" $((8192 / $1)) $(($(count 5) - writes))
}

for kib in 1024 128; do
    say "a takeover of a device with requests of $kib KiB"
    # With two buffers and the delay, the load takes more than 3 s, and most requests are only partly served.
    serve --request-kib $kib --large-slots 2 --delay-us 100000
    fio_verify "$dev" 8M --bs=1M --iodepth=4 &
    load=$!
    wait_for 30 "writes" is_writing
    kill -9 "$pid"
    wait "$pid" 2> /dev/null || true
    [ "$(count 7)" -lt 16384 ] || fail "all writes ended before the kill"
    serve --recover "${dev##*/ublkb}"
    wait $load || fail "the load failed"

    # A new server counts from zero.
    kill -9 "$pid"
    wait "$pid" 2> /dev/null || true
    serve --recover "${dev##*/ublkb}"
    check_requests $kib
    kill -TERM "$pid"
    wait "$pid" || fail "exit code $?: $(cat $out)"
    grep -q ' reads: 64, writes: 64,' $out || fail "not 64 pieces each: $(cat $out)"
done
rm -f /dev/shm/ublk-ram

say "a volume, before and after a restart of clientd"
new_cluster --metads 1
ubsctl volume create large --size 32MiB --wait
attach large dev
check_requests 1024
ubsctl dev kill --dir "$dir" clientd
ubsctl dev start --dir "$dir" clientd
fio_verify "$dev" 16M --bsrange=4k-1M --iodepth=32
check_requests 1024
ubsctl volume detach large --wait
cluster_down
