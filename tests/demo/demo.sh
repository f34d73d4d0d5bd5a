#!/bin/sh
# The demo. It imports an ext4 image into a volume with three replicas, kills a storaged and the metad leader while
# fio writes and verifies, restarts them, and checks the data with qemu-img and e2fsck. Run it with `make demo`.
#   demo.sh TREE.tar    TREE.tar holds the files for the file system; ubsctl and the daemons must be in PATH
# TMPDIR is where the cluster is created (default /var/tmp). DEMO_FRONT_END=ublk makes the demo fail on NBD.
# This is POSIX sh, because the VM of `make demo-vm` runs it too.
set -eu
# shellcheck source=tests/lib.sh
. "$(dirname "$0")/../lib.sh"
PATH=$PATH:/usr/sbin:/sbin
export LC_ALL=C
unset UBS_METAD # never act on the user's own cluster
tree=$(realpath "$1")

# The volume holds the file system, followed by the region that fio writes.
fs_bytes=$((48 << 20))
load_bytes=$((8 << 20))
# Every wait is for an event. This limit only ends a run that hangs.
limit_s=120

# ---- helpers -----------------------------------------------------------------------------------

in_seconds() { printf '%d.%02d' $(($1 / 1000)) $(($1 % 1000 / 10)); } # in_seconds MILLISECONDS
step() { printf '\n== %s\n' "$*"; }
show() { # prints a command and runs it
    echo "\$ $*"
    "$@" || fail "exit code $? from: $*"
}
wait_pause() {
    [ -z "$load" ] || is_running "$load" || fail "fio ended while the demo was waiting for $1"
    sleep 0.1
}

state_is() { [ "$(ubsctl volume ls -o json | field state)" = "$1" ]; }
find_leader() {
    leader=$(ubsctl status | sed -n 's/.*member \([0-9]*\) leads.*/\1/p')
    [ -n "$leader" ]
}
has_new_leader() { find_leader && [ "$leader" != "$killed_leader" ]; }
has_resilvered() { # has_resilvered SINCE BYTES: resilvers started since that Unix time in ms have copied that much
    resilvered=$(ubsctl resilver ls -o json | awk -F: -v since="$1" '
        /"doneBytes"/ { bytes = $2 }
        /"startedUnixMs"/ { started = $2 }
        /}/ { if (started + 0 >= since) sum += bytes; bytes = 0 }
        END { printf "%.0f\n", sum }')
    [ "$resilvered" -ge "$2" ]
}
attach() {
    show ubsctl volume attach demo --on dev --wait --timeout $limit_s
    device=$(ubsctl volume ls -o json | field device)
    case $device in
        nbd*) front_end=NBD ;;
        /dev/nbd*) front_end="kernel NBD" ;;
        /dev/*) front_end=ublk ;;
        *) fail "the attached volume has the unexpected device '$device'" ;;
    esac
    [ "$front_end" = "${DEMO_FRONT_END:-$front_end}" ] || fail "expected $DEMO_FRONT_END, but the device is $device"
}
detach() { show ubsctl volume detach demo --wait --timeout $limit_s; }

exec_fio() { # exec_fio OPTION...: 4 KiB random writes past the end of the file system; call it in a subshell
    case $front_end in
        NBD) set -- --ioengine=nbd --uri="$device" "$@" ;;
        *) set -- --ioengine=libaio --direct=1 --filename="$device" "$@" ;;
    esac
    exec fio --name=demo --thread --offset=$fs_bytes --size=$load_bytes --rw=randwrite --bs=4k --iodepth=16 \
        --eta=never "$@"
}
load_figure() { # load_figure FIELD: from the last complete line of fio's terse output, version 3
    tail -n 3 fio.log | awk -F';' -v field="$1" 'NF > 120 { value = $field } END { printf "%.0f\n", value }'
}
written_kib() { load_figure 47; }
has_written_more() { [ "$(written_kib)" -gt "$1" ]; }
# Waits for two increases of fio's counter, because the first one can report writes from before the call.
wait_for_writes() {
    wait_for $limit_s "writes $1" has_written_more "$(written_kib)"
    wait_for $limit_s "writes $1" has_written_more "$(written_kib)"
    echo "fio is writing $1: $(written_kib) KiB so far"
}

stop_cluster() {
    [ ! -e mnt/README.md ] || umount mnt
    # A block device outlives clientd, so it has to be removed first.
    if [ "${front_end:-NBD}" != NBD ]; then ubsctl volume detach demo --wait --timeout 30; fi
    for daemon in clientd storaged1 storaged2 storaged3 metad1 metad2 metad3; do
        ubsctl dev kill --dir cluster $daemon
    done
}
clean_up() {
    code=$?
    trap '' INT TERM HUP PIPE
    set +e
    if [ "$code" != 0 ] && [ -z "$interrupted" ]; then
        tail_logs 20 cluster/*.log fio.err >&2
        echo "demo: FAILED; the reason is above the logs" >&2
    fi
    [ -z "$load" ] || kill -KILL "$load" 2> /dev/null
    # Errors are expected here: some daemons are not running.
    [ ! -e cluster/cluster.json ] || stop_cluster > /dev/null 2>&1
    rm -rf "$work"
    exit "$code"
}

# ---- the demo ----------------------------------------------------------------------------------

for program in ubsctl fio qemu-img mke2fs e2fsck; do
    command -v $program > /dev/null || fail "$program is not installed; \`make demo\` installs it"
done
began=$(uptime_ms)
load='' front_end='' interrupted=''
# Not in the checkout: the path of a Unix socket is limited to 107 bytes.
work=$(mktemp -d "${TMPDIR:-/var/tmp}/ublkstor-demo.XXXXXX")
cd "$work"
work=$PWD
trap clean_up EXIT
trap 'interrupted=yes; exit 130' INT TERM HUP PIPE

step "Start a cluster in $work: 3 metad, 3 storaged, 1 clientd"
show ubsctl dev up --dir cluster --store-bytes 128MiB --timeout $limit_s
export_metad ubsctl dev status --dir cluster
io=io_uring
if grep -qx 'io = "poll"' cluster/storaged1.toml; then io=poll; fi

step "Build an ext4 image from the files of this repository, and import it with three replicas"
mkdir tree
tar -xf "$tree" -C tree
files=$(find tree -type f | wc -l)
truncate -s $((fs_bytes + load_bytes)) original.img
show mke2fs -q -t ext4 -b 4096 -d tree original.img $((fs_bytes / 4096))
rm -r tree # now, because deleting many files is slow on some file systems once they have been written back
show ubsctl volume import demo --from original.img --replicas 3 --timeout $limit_s
attach
show qemu-img compare -f raw -F raw original.img "$device"

step "Start fio, which writes past the end of the file system and verifies what it wrote"
wait_for $limit_s "three replicas" state_is online
: > fio.log
# It runs until the trigger file appears. With --time_based, fio would not check the blocks' sequence numbers.
exec_fio --loops=1000000 --verify=crc32c --verify_backlog=1024 --verify_fatal=1 --trigger-file=stop \
    --output-format=terse --terse-version=3 --status-interval=200ms > fio.log 2> fio.err &
load=$!
wait_for_writes "to three replicas"

step "Kill a storaged under load"
killed=$(uptime_ms)
show ubsctl dev kill --dir cluster storaged2
wait_for $limit_s "the volume to become degraded" state_is degraded
to_degraded=$(($(uptime_ms) - killed))
wait_for_writes "to two replicas"
show ubsctl volume ls

step "Kill the metad leader as well"
wait_for $limit_s "a leader" find_leader
killed_leader=$leader killed=$(uptime_ms)
show ubsctl dev kill --dir cluster "metad$killed_leader"
wait_for $limit_s "a new leader" has_new_leader
to_leader=$(($(uptime_ms) - killed))
echo "metad$leader is the new leader"
wait_for_writes "after the election"

step "Restart both; the storaged receives the writes that it missed"
show ubsctl dev start --dir cluster "metad$killed_leader"
restarted=$(uptime_ms)
show ubsctl dev start --dir cluster storaged2
wait_for $limit_s "the resilver" state_is online
to_online=$(($(uptime_ms) - restarted))
wait_for $limit_s "the report of the resilver" has_resilvered 0 1
resilvered_under_load=$resilvered
show ubsctl resilver ls
show ubsctl volume ls
wait_for_writes "to three replicas again"
pid=$load
touch stop
wait_for $limit_s "fio to stop" has_ended "$pid"
load=
wait "$pid" || fail "fio failed with exit code $?"
errors=$(load_figure 5)
[ "$errors" = 0 ] || fail "fio reported error $errors"
[ "$(load_figure 6)" -gt 0 ] || fail "fio verified nothing"

step "Take a snapshot, compare its three replicas, and export it"
show ubsctl snapshot create demo@after --timeout $limit_s
show ubsctl snapshot compare demo@after --timeout $limit_s
show ubsctl volume export demo@after --to export.img --timeout $limit_s

step "Detach and attach; the volume must equal the export, and the file system must equal the original"
detach
attach
show qemu-img compare -f raw -F raw export.img "$device"
show truncate -s $fs_bytes original.img export.img
show qemu-img compare -f raw -F raw original.img export.img
show e2fsck -fn export.img
if [ "$front_end" != NBD ]; then
    mkdir mnt tree tree/lost+found
    tar -xf "$tree" -C tree
    show mount -o ro "$device" mnt
    show diff -r tree mnt
    show umount mnt
fi

step "A resilver copies only what a replica missed: write 512 scattered blocks while a storaged is offline"
# The detach above flushed everything. Unflushed writes of a killed server would be copied and counted too.
scattered=$((512 * 4096)) since=$(($(date +%s) * 1000))
show ubsctl dev kill --dir cluster storaged3
wait_for $limit_s "the volume to become degraded" state_is degraded
(exec_fio --io_size=$scattered > fio.err 2>&1) || fail "fio failed with exit code $?"
show ubsctl dev start --dir cluster storaged3
wait_for $limit_s "the resilver" state_is online
wait_for $limit_s "the report of the resilver" has_resilvered "$since" $scattered
show ubsctl resilver ls
[ $((resilvered * 100)) -le $((scattered * 105)) ] || fail "$resilvered bytes were resilvered for $scattered bytes written"

step "Stop the cluster"
detach
show ubsctl dev down --dir cluster --wipe

row() { printf '| %-43s | %-12s |\n' "$1" "$2"; }
echo
row "measurement" "value"
echo "|---------------------------------------------|--------------|"
row "front end" "$front_end"
row "IO driver" $io
row "files in the file system" "$files"
row "written by fio" "$(($(written_kib) / 1024)) MiB"
row "read back and verified by fio" "$(($(load_figure 6) / 1024)) MiB"
row "IO errors and verification errors" "$errors"
row "write IOPS (4 KiB, depth 16, with kills)" "$(load_figure 49)"
row "longest write" "$(($(load_figure 56) / 1000)) ms"
row "storaged killed, until degraded" "$(in_seconds $to_degraded) s"
row "leader killed, until a new leader" "$(in_seconds $to_leader) s"
row "storaged restarted, until in sync" "$(in_seconds $to_online) s"
row "resilvered under load" "$((resilvered_under_load / 1024)) KiB"
row "resilvered for $((scattered / 1024)) KiB of scattered writes" "$((resilvered / 1024)) KiB"
row "total time" "$(in_seconds $(($(uptime_ms) - began))) s"
echo
[ $io = io_uring ] || echo "demo: io_uring is not available here, so the daemons used io = \"poll\", which is slower"
echo "demo: ok"
