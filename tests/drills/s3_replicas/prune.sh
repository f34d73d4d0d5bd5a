#!/usr/bin/env bash
# All but one backup are pruned while the gateway is stopped. Then the full replica is lost.
# PRUNER: the ubsctl of an earlier release that prunes [default: that of this tree].
. tests/drills/s3_replicas/common.sh
start_cluster 2
create_volume
stop_scheduler
fill_with_snapshots
back_up data
server=$(gateway)

say "$server stops, and the volume gets newer backups"
dev stop "$server"
# The newest backup lists the one before it, so only the first of these three is not needed.
for _ in 1 2 3; do
    write_cold 0 $cold_mib
    ubsctl backup create data --bucket site
done
ubsctl snapshot create data@now
remember data@one data@two data@three data@now

backups() { ubsctl backup ls data --bucket site -o json | json "[b['point'] for b in it['items'] if $1]"; }
all=$(backups True) pinned=$(backups 'b["pinned"]')
[ "$pinned" != '[]' ] || fail "no backup is pinned"
pruner=(ubsctl)
[ -z "${PRUNER:-}" ] || pruner=("$PRUNER" --config "$work/workstation/ubsctl.toml")
"${pruner[@]}" backup prune data --bucket site --keep 1
[ "$(backups True)" != "$all" ] || fail "nothing was pruned"
# Release 0.2 marks a pinned backup as deleted, but keeps its data.
[ -n "${PRUNER:-}" ] || [ "$(backups 'b["pinned"]')" = "$pinned" ] || fail "a pinned backup was pruned"

dev start "$server"
wait_for 120 "the S3 replica" is_protected data
prove_s3_replica
passed "every snapshot survived the prune and the loss of the full replica"
