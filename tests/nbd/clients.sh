#!/usr/bin/env bash
# Tests the NBD front end with independent clients: qemu-img, qemu-io, nbdcopy, nbdinfo and fio.
#   tests/nbd/clients.sh [CASE...]    build the programs first
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/nbd/cluster.sh

state_is() { ubsctl volume show "$1" -o json | grep -q "\"state\": *\"$2\""; }
verify() { # verify URI FIO_OPTION...
    fio --name=verify --ioengine=nbd --uri="$1" --rw=randwrite --iodepth=32 --verify=crc32c --verify_fatal=1 \
        --aux-path="$work" --eta=never "${@:2}"
}
connections() { grep -c 'NBD client connected' "$cluster/clientd.log" || true; }
has_more_connections() { [ "$(connections)" -gt "$1" ]; }
# Runs a command that writes, and kills a storaged in the middle. The storaged is stopped before the command starts, so
# that the command cannot finish first.
despite_a_kill() { # despite_a_kill VOLUME COMMAND...
    local pid storaged before
    storaged=$(ubsctl dev status --dir "$cluster" | awk '$1 == "storaged2" { print $3 }')
    kill -STOP "$storaged"
    before=$(connections)
    "${@:2}" > "$work/load.out" 2>&1 &
    pid=$!
    wait_for $limit_s "the client to connect" has_more_connections "$before"
    dev kill storaged2
    wait_for $limit_s "the volume to become degraded" state_is "$1" degraded
    dev start storaged2
    wait "$pid" || fail "exit code $? from ${*:2}: $(cat "$work/load.out")"
    wait_for $limit_s "the resilver" state_is "$1" online
}

# A qemu-io that stays connected, reconnects, and never flushes unless it is told to.
qemu_start() { # qemu_start EXPORT
    mkfifo "$work/commands"
    qemu-io -t writeback --image-opts \
        "driver=nbd,server.type=unix,server.path=$cluster/clientd/run/nbd.sock,export=$1,reconnect-delay=$limit_s" \
        < "$work/commands" > "$work/qemu.out" 2>&1 &
    qemu=$! prompts=1
    exec 3> "$work/commands"
    rm "$work/commands"
    wait_for $limit_s "qemu-io to connect" qemu_is_ready
}
qemu_is_ready() { [ "$(grep -o 'qemu-io> ' "$work/qemu.out" | wc -l)" -ge "$prompts" ]; }
qemu_send() {
    echo "$*" >&3
    prompts=$((prompts + 1))
}
qemu_wait() {
    wait_for $limit_s "qemu-io" qemu_is_ready
    ! grep -i 'fail\|error' "$work/qemu.out" || fail "qemu-io reported an error"
}
qemu_do() { qemu_send "$@" && qemu_wait; }
qemu_kill() {
    kill -KILL "$qemu"
    wait "$qemu" 2> /dev/null || true
    exec 3>&-
}

set_reactors() { sed -i -e "1i reactors = $1" -e '/^reactors = /d' "$cluster/clientd.toml"; }
metrics() (
    address=$(sed -n 's/^metrics_listen = "\(.*\)"/\1/p' "$cluster/clientd.toml")
    exec 4<> "/dev/tcp/${address%:*}/${address#*:}"
    printf 'GET /metrics HTTP/1.0\r\n\r\n' >&4
    timeout $limit_s cat <&4
)
# placement_is INDEX...: these are the reactors of all attached volumes, in ascending order.
placement_is() { [ "$(metrics | awk '/^ubs_volume_reactor/ { print $2 }' | sort -n | xargs)" = "$*" ]; }

# ---- cases -------------------------------------------------------------------------------------

copies() {
    local uri offset
    truncate -s 200M "$work/image"
    for offset in 0 63 130 196; do
        dd if=/dev/urandom of="$work/image" bs=1M seek=$offset count=4 conv=notrunc status=none
    done
    uri=$(new_volume copies 200MiB)
    despite_a_kill copies qemu-img convert -n -f raw -O raw "$work/image" "$uri"
    must qemu-img compare -f raw -F raw "$work/image" "$uri"
    must nbdcopy --connections=4 --threads=4 "$uri" "$work/copy"
    must cmp "$work/image" "$work/copy"
    dd if=/dev/urandom of="$work/image" bs=1M seek=20 count=8 conv=notrunc status=none
    despite_a_kill copies nbdcopy --connections=4 --threads=4 --flush "$work/image" "$uri"
    must nbdcopy --no-extents "$uri" "$work/copy"
    must cmp "$work/image" "$work/copy"
    despite_a_kill copies verify "$uri" --bs=4k --size=4M
    detach copies
}

holes_read_as_zeroes() {
    local uri offset length type holes=0
    uri=$(new_volume holes 130MiB)
    must qemu-io -f raw -c 'write -P 1 4k 8k' -c 'write -P 2 63M 2M' -c 'write -P 3 129M 1M' "$uri"
    must ubsctl snapshot create holes@one
    must qemu-io -f raw -c 'discard 63M 64k' -c 'write -P 4 100M 4k' "$uri"
    nbdinfo --map "$uri" > "$work/map"
    while read -r offset length type _; do
        [ "$type" != 0 ] || continue
        must qemu-io -r -f raw -c "read -P 0 $offset $length" "$uri"
        holes=$((holes + length))
    done < "$work/map"
    [ $holes -ge $((126 << 20)) ] || fail "only $holes bytes are reported as holes"
    detach holes
}

# nbd-client asks for no block sizes, and sends requests of 512 bytes to a volume with 4096-byte sectors.
client_assumes_small_sectors() {
    local uri
    uri=$(new_volume assumed 16MiB)
    must qemu-io -f raw -c 'write -P 7 0 8k' "$uri"
    must python3 - "${uri#*socket=}" << 'END'
import socket, struct, sys
link = socket.socket(socket.AF_UNIX)
link.settimeout(60)
link.connect(sys.argv[1])
read = link.makefile("rb").read
read(18)
link.sendall(struct.pack(">I8sII7s", 3, b"IHAVEOPT", 1, 7, b"assumed"))
read(10)
link.sendall(struct.pack(">IHHQQI", 0x25609513, 0, 1, 1, 3584, 1024) + bytes([9]) * 1024)
sys.exit(struct.unpack(">4xI8x", read(16))[0])
END
    must qemu-io -f raw -c 'read -P 7 0 3584' -c 'read -P 9 3584 1k' -c 'read -P 7 4608 3584' "$uri"
    detach assumed
}

small_sectors() {
    local uri
    uri=$(new_volume sectors 16MiB --sector-size 512)
    must nbdinfo "$uri"
    grep -q 'block_size_minimum: 512$' "$work/out" || fail "the minimum block size is not 512"
    # The region is so small that most requests in flight share a block with another request.
    despite_a_kill sectors verify "$uri" --bs=512 --size=128k --loops=4
    must verify "$uri" --bsrange=512-200k --blockalign=512 --size=8M --offset=512 --serialize_overlap=1
    must qemu-io -f raw -c 'write -P 7 0 16k' -c 'write -z 512 1k' -c 'discard 7680 5k' -c 'read -P 7 0 512' \
        -c 'read -P 0 512 1k' -c 'read -P 7 1536 6k' -c 'read -P 7 12800 3584' "$uri"
    detach sectors
}

restart_loses_no_write() {
    local uri round
    uri=$(new_volume restart 16MiB)
    qemu_start restart
    must ubsctl volume rename restart renamed
    for round in 1 2; do
        qemu_do write -P $round ${round}M 1M
        dev kill clientd
        qemu_send write -P 1$round 1${round}M 1M
        dev start clientd
        qemu_wait
    done
    for round in 1 2; do
        qemu_do read -P $round ${round}M 1M
        qemu_do read -P 1$round 1${round}M 1M
    done
    must nbdinfo "${uri/restart/$(ubsctl volume show renamed -o json | sed -n 's/^  "id": "\(.*\)".*/\1/p')}"
    refused "in use by process $qemu" ubsctl volume detach renamed --wait --timeout 3
    refused "server replied with error" nbdinfo "$uri"
    qemu_kill
    detach renamed
}

# A clientd that is stopped flushes and clears the write-intent bits, so the next one compares no region.
planned_restart_compares_nothing() {
    local first_line
    new_volume planned 16MiB > /dev/null
    qemu_start planned
    qemu_do write -P 1 0 9M
    dev stop clientd
    first_line=$(($(wc -l < "$cluster/clientd.log") + 1))
    dev start clientd
    qemu_do read -P 1 0 9M
    tail -n +$first_line "$cluster/clientd.log" > "$work/restart.log"
    grep -q 'Establish { regions: 0 }' "$work/restart.log" || fail "no attach is logged"
    ! grep 'Establish { regions: [1-9]' "$work/restart.log" || fail "regions were compared after a planned stop"
    qemu_kill
    detach planned
}

shows() { grep -E -- "$2" <<< "$(ubsctl volume show "$1" -o json)"; }
# QEMU does not reconnect while its disk is idle.
idle_client_keeps_its_export() {
    local uri
    uri=$(new_volume kept 16MiB)
    qemu_start kept
    qemu_do write -P 1 0 1M
    wait_for $limit_s "the client to be listed" shows kept "\"pid\": $qemu\b"
    dev stop clientd
    dev start clientd
    wait_for $limit_s "the export" nbdinfo "$uri"
    must ubsctl volume detach kept
    wait_for $limit_s "the detach to be refused" shows kept "in use by process $qemu"
    dev kill clientd
    dev start clientd
    qemu_do read -P 1 0 1M
    qemu_kill
    detach kept
}

client_of_an_ended_attachment_is_refused() {
    new_volume ended 16MiB > /dev/null
    qemu_start ended
    qemu_do write -P 1 0 1M
    dev kill clientd
    must ubsctl volume force-detach ended --yes
    dev start clientd
    wait_for $limit_s "clientd to notice the detach" grep -rx --include='*.export' 'detached = true' "$cluster/clientd/run/nbd"
    must qemu-io -f raw -c 'write -P 2 0 1M' "$(attach ended)"
    qemu_send read 0 1M
    wait_for $limit_s "the client to be refused" grep "since process $qemu last used it" "$cluster/clientd.log"
    qemu_kill
    detach ended
}

guest_is_the_only_writer_and_its_old_size_is_reported() {
    local uri="nbd+unix:///guest?socket=$cluster/clientd/run/nbd.sock"
    must ubsctl volume create guest --size 16MiB --wait
    must ubsctl volume attach guest --on dev --via nbd --vm --wait --timeout $limit_s
    qemu_start guest
    must nbdinfo --is read-only "$uri"
    must ubsctl volume grow guest --size 32MiB --wait
    wait_for $limit_s "the client with the old size" explains guest qemu-io
    dev kill clientd
    dev start clientd
    wait_for $limit_s "the export" nbdinfo --is read-only "$uri"
    qemu_do write -P 1 0 1M
    qemu_kill
    must qemu-io -f raw -c 'write -P 2 0 1M' "$uri"
    detach guest
}

lost_writes_close_the_export() {
    local uri daemon
    uri=$(new_volume lost 16MiB)
    qemu_start lost
    qemu_do write -P 1 0 1M
    qemu_do flush
    qemu_do write -P 2 1M 1M
    for daemon in clientd storaged1 storaged2 storaged3; do dev kill $daemon; done
    for daemon in storaged1 storaged2 storaged3 clientd; do dev start $daemon; done
    wait_for $limit_s "the export to be refused" explains lost "the export stays closed"
    wait_for $limit_s "the volume to be unavailable" shows lost '"overallHealth": "unavailable"'
    refused "server replied with error" nbdinfo "$uri"
    qemu_kill
    detach lost
    must qemu-io -f raw -c 'read -P 1 0 1M' "$(attach lost)"
    detach lost
}

tcp_and_malformed_input() {
    local uri address
    must ubsctl volume create remote --size 16MiB --wait
    uri=$(attach remote nbd-tcp)
    address=${uri#nbd://}
    address=${address%/*}
    must qemu-io -f raw -c 'write -P 5 0 1M' "$uri"
    exec 4<> "/dev/tcp/${address%:*}/${address#*:}"
    printf 'GET / HTTP/1.0\r\n\r\n' >&4
    timeout 5 cat <&4 > /dev/null || [ $? != 124 ] || fail "malformed input did not close its connection"
    exec 4>&-
    must qemu-io -f raw -c 'read -P 5 0 1M' "$uri"
    refused "server replied with error" nbdinfo "nbd+unix:///remote?socket=$cluster/clientd/run/nbd.sock"
    detach remote
}

uri_on_tcp_reaches_only_its_own_attachment() {
    local first second
    must ubsctl volume create far --size 16MiB --wait
    first=$(attach far nbd-tcp)
    must qemu-io -f raw -c 'write -P 1 0 1M' "$first"
    dev kill clientd
    dev start clientd
    wait_for $limit_s "the export" qemu-io -f raw -c 'read -P 1 0 1M' "$first"
    detach far
    second=$(attach far nbd-tcp)
    refused "server replied with error" nbdinfo "$first"
    must qemu-io -f raw -c 'read -P 1 0 1M' "$second"
    must qemu-io -f raw -c 'read -P 1 0 1M' "${first%@*}"
    detach far
}

guest_on_tcp_reaches_only_its_own_attachment() {
    local first second
    must ubsctl volume create distant --size 16MiB --wait
    first=$(attach distant nbd-tcp --vm)
    must qemu-io -f raw -c 'write -P 1 0 1M' "$first"
    dev kill clientd
    dev start clientd
    wait_for $limit_s "the export" qemu-io -f raw -c 'read -P 1 0 1M' "$first"
    detach distant
    second=$(attach distant nbd-tcp --vm)
    refused "server replied with error" nbdinfo "$first"
    refused "server replied with error" nbdinfo "${second%@*}"
    must qemu-io -f raw -c 'read -P 1 0 1M' "$second"
    detach distant
}

size_is() { [ "$(nbdinfo --size "$1")" = "$2" ]; }
views_and_growth() {
    local uri view
    uri=$(new_volume growing 16MiB)
    must qemu-io -f raw -c 'write -P 8 0 1M' "$uri"
    must ubsctl snapshot create growing@before
    must ubsctl volume grow growing --size 32MiB --wait
    wait_for $limit_s "the larger export" size_is "$uri" $((32 << 20))
    must qemu-io -f raw -c 'write -P 9 0 1M' -c 'write -P 9 31M 1M' "$uri"
    must ubsctl snapshot view growing@before before
    view=$(attach before)
    must nbdinfo --is read-only "$view"
    must qemu-io -r -f raw -c 'read -P 8 0 1M' "$view"
    detach before
    detach growing
}

# Volumes are spread over the reactors, and keep their data when clientd restarts with any number of reactors. The
# writes of the connected client are not flushed.
reactors_share_the_volumes() {
    local left right step round=0 expected
    left=$(new_volume left 16MiB)
    right=$(new_volume right 16MiB)
    placement_is 0 0 1 || fail "the volumes are not on both reactors: $(metrics | grep ubs_volume_reactor)"
    must nbdinfo --list "$left"
    [ "$(grep -c '^export="\(left\|right\|idle\)"' "$work/out")" = 3 ] || fail "not all exports are listed"
    qemu_start left
    for step in '2:0 0 1' '1:0 0 0' '3:0 1 2' '2:0 0 1'; do
        round=$((round + 1)) expected=${step#*:}
        qemu_do write -P $round ${round}M 1M
        must qemu-io -f raw -c "write -P 2$round ${round}M 1M" "$right"
        dev kill clientd
        set_reactors "${step%:*}"
        dev start clientd
        wait_for $limit_s "the volumes to be on reactors $expected" placement_is "$expected"
        wait_for $limit_s "the export" nbdinfo "$right"
        qemu_do read -P $round ${round}M 1M
        must qemu-io -f raw -c "read -P 2$round ${round}M 1M" "$right"
    done
    qemu_kill
    must ubsctl snapshot create left@both right@both
    detach left
    detach right
}

cases=(reactors_share_the_volumes copies holes_read_as_zeroes small_sectors client_assumes_small_sectors restart_loses_no_write
    planned_restart_compares_nothing lost_writes_close_the_export tcp_and_malformed_input views_and_growth
    idle_client_keeps_its_export client_of_an_ended_attachment_is_refused guest_is_the_only_writer_and_its_old_size_is_reported
    uri_on_tcp_reaches_only_its_own_attachment guest_on_tcp_reaches_only_its_own_attachment)
[ $# = 0 ] || cases=("$@")
start_cluster 1GiB
# clientd has two reactors. This volume takes the first, so that connections to the next volume are handed over.
new_volume idle 4MiB > /dev/null
for name in "${cases[@]}"; do
    began=$SECONDS
    "$name"
    echo "ok $name ($((SECONDS - began)) s)"
done
echo "nbd-clients: ${#cases[@]} passed, 0 failed"
