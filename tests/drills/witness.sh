#!/bin/sh
# Two servers and a witness lose one machine, and then two. Machine N runs metadN and storagedN; metad3 is the witness.
. tests/drills/lib/recovery.sh
command -v qemu-io > /dev/null || { echo "needs the package qemu-utils"; exit 77; }
# The drill makes the load wait for a quorum.
copies=2 DRILL_GAP_MS=${DRILL_GAP_MS:-90000}
begin 2 --replicas 2 --stride 2
machine_does() { dev "$1" "metad$2" && dev "$1" "storaged$2"; } # machine_does VERB NUMBER
is_complete() { voters_are 3 && stores_online $((2 * disks)); }
start_write() {
    qemu-io -f raw -c "write -P $1 0 64k" -c flush "$ledger" &
    background=$!
}
has_written() { ! kill -0 "$background" 2> /dev/null; }
finish_write() {
    wait_for 120 "the write" has_written
    wait "$background" || fail "the write has failed"
    background=''
}

say "the witness is lost"
dev kill metad3
wait_for 60 "the stores" stores_online $((2 * disks))
manual_when_ready 'ubsctl volume create ledger --size 100GiB --replicas 2 --min-in-sync 2 --wait' 100GiB=16MiB
ledger=$(ubsctl volume attach ledger --on "$host" --via nbd --wait --timeout 300)
start_write 1
finish_write
load_lives "without the witness"
dev start metad3
wait_for 120 "all machines" is_complete
manual_exits 3 'ubsctl server can-stop node2' node2=storaged2

say "machine 2 is lost: only the volume with --min-in-sync 2 waits"
store=$(replica_on storaged2)
machine_does kill 2
start_write 2
load_lives "on one server"
wait_for 120 "an offline store" store_is "$store" offline
wait_for 60 "an unavailable volume" health_is ledger unavailable
wait_for 60 "a degraded volume" health_is data degraded
! has_written || fail "a write did not wait for the second replica"
! ubsctl volume create new --size 16MiB --replicas 2 --allow-degraded || fail "a volume was created on one of two replicas"
manual 'ubsctl volume set ledger --min-in-sync 1'
finish_write

say "machine 1 stops before machine 2 returns: the stale replica does not serve"
load_ends
ubsctl volume detach ledger --wait --timeout 300
machine_does stop 1
machine_does start 2
wait_for 120 "the stores of machine 2" store_is "$store" 'online.*'
wait_for 120 "an unavailable volume" health_is data unavailable
manual_exits 3 'ubsctl store give-up' "give-up=give-up $(replica_on storaged1) --yes"
machine_does start 1
wait_for 120 "all machines" is_complete
wait_until_healthy data ledger
ledger=$(ubsctl volume attach ledger --on "$host" --via nbd --wait --timeout 300)
qemu-io -f raw -c 'read -P 2 0 64k' "$ledger" || fail "the write to one replica was lost"
load_begins clean

say "the witness and machine 1 are lost: writes wait for a quorum"
dev kill metad3
machine_does kill 1
start_write 3
# With a quorum, the write would complete after degrade_grace_ms.
sleep 5
! has_written || fail "a write did not wait for a quorum"
dev start metad3
finish_write
load_lives "with the witness and one server"
machine_does start 1
wait_for 120 "all machines" is_complete
wait_until_healthy data ledger
manual 'ubsctl volume set ledger --min-in-sync 2'
end "two servers and a witness survived the loss of each machine"
