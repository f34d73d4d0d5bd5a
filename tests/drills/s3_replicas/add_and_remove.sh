#!/usr/bin/env bash
# Under load, a full replica is replaced by an S3 replica and back. The volume has two replicas in sync throughout.
# DRILL_SERVERS: the number of servers [default: 2, so that old and new replicas share them].
. tests/drills/s3_replicas/common.sh
start_cluster "${DRILL_SERVERS:-2}"
ubsctl volume create data --size ${volume_mib}MiB --replicas 2 --stride 2 --wait
attach
fill_with_snapshots
remember data@one data@two data@three
start_scheduler
start_load

watch_redundancy() {
    until [ -e "$work/stop" ]; do
        ubsctl volume explain data > "$work/explained"
        if grep -q 'not safe to stop' "$work/explained"; then
            cat "$work/explained"
            return 1
        fi
        sleep 0.2
    done
}
watch_redundancy &
background=$!

manual 'ubsctl volume set data --replicas 1 --s3-replica site --wait'
is_protected data || fail "the S3 replica is not in sync"
is 'it["replicas"] == 1 and not any(s["leaving"] for s in it["slices"])' || fail "the full replica was not removed"
ubsctl backup ls data --bucket site | grep pinned
load_advances

manual 'ubsctl volume set data --replicas 2 --no-s3-replica --wait'
is 'it["s3Replica"] is None and it["replicasAvailable"] == 2' || fail "the change is not complete"
stop_load
wait $background || fail "the volume had fewer than two replicas in sync"
background=''
verify_cold
compare "after the changes"
ubsctl snapshot create data@end
for snapshot in one three end; do ubsctl snapshot compare data@$snapshot; done

stop_scheduler
ubsctl backup create data --bucket site
[ "$(ubsctl backup ls data --bucket site | grep -c pinned)" = 0 ] || fail "pins remain after the removal"
passed "an S3 replica was added and removed under load"
