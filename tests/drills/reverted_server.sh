#!/bin/sh
# A server is reverted under load, to an image from before a key rotation. It has one of the three replicas of one
# volume, and the only replica of another.
. tests/drills/lib/recovery.sh
begin 3
import_random single --replicas 1 --stride 1
server=$(volume_field single server)
dev stop "$server"
save_copy "$server"
dev start "$server"
wait_until_healthy data single
ubsctl snapshot create single@later
rotate_key

say "$server is reverted"
dev stop "$server"
revert "$server"
load_lives "without $server"
join_again "$server"
dev start "$server"
wait_until_healthy data

say "the only replica is accepted"
has_advice() { ubsctl volume explain single | grep accept-reverted; }
wait_for 120 "the advice" has_advice
manual_exits 3 'ubsctl volume accept-reverted data' data=single
manual 'ubsctl volume accept-reverted data --yes' data=single
wait_until_healthy single
[ "$(volume_field single snapshots)" = 0 ] || fail "the lost snapshot is still listed"
check_content single
end "a reverted server was resilvered, and its only replica of a volume was accepted"
