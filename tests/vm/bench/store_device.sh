#!/bin/sh
# Measures a disk directly ("disk") and through a store device ("ours"), in alternating order.
# Prints `bench DEVICE RW QD IOPS P50_US P99_US` per sample, and then the ratios of the IOPS, in ascending order.
# vm: build=ubs-rescue limit=900 disk=128M,serial=disk file=tests/vm/guest/rescue.sh:/usr/lib/ubs/rescue.sh
# shellcheck disable=SC2154
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/rescue.sh

rounds=${rounds:-5} seconds=${seconds:-2}
modprobe ublk_drv
disk=$(readlink -f /dev/disk/by-serial/disk)
dd if=/dev/urandom of="$disk" bs=1M count=64 oflag=direct conv=fsync 2> /dev/null
start_device bench store-device "$disk"

# sample NAME DEVICE RW QD. In fio's terse output, the figures of writes start 41 fields after those of reads.
sample() {
    fio --minimal --name=s --filename="$2" --rw="$3" --bs=4k --iodepth="$4" --ioengine=io_uring --direct=1 \
        --runtime="$seconds" --ramp_time=0.3 --time_based --norandommap --randrepeat=0 --size=64M --lat_percentiles=1 \
        > /tmp/fio.out || fail "fio on $2" >&2
    awk -F';' -v name="$1" -v rw="$3" -v qd="$4" '
        function us(field) { sub(/.*=/, "", field); return field }
        BEGIN { at = rw ~ /write/ ? 41 : 0 }
        NF > 50 { print "bench", name, rw, qd, $(at + 8), us($(at + 24)), us($(at + 30)); seen = 1 }
        END { exit !seen }' /tmp/fio.out || fail "fio's output on $2" >&2
}

for round in $(seq "$rounds"); do
    for rw in randwrite randread; do
        for depth in 1 32; do
            [ $((round % 2)) = 0 ] || sample disk "$disk" $rw $depth
            sample ours "$device" $rw $depth
            [ $((round % 2)) = 1 ] || sample disk "$disk" $rw $depth
        done
    done
done > /tmp/samples
cat /tmp/samples
for load in 'randwrite 1' 'randwrite 32' 'randread 1' 'randread 32'; do
    ratios=$(grep "^bench [a-z]* $load " /tmp/samples |
        awk '{iops[$2] = $5} NR % 2 == 0 {printf "%.2f\n", iops["ours"] / iops["disk"]}' | sort -n | xargs)
    say "$load: ours / disk: $ratios"
done
kill -TERM "$server"
device_ends 0
