#!/usr/bin/env bash
# The S3 server hangs for DRILL_OUTAGE_S seconds under load, and clientd is killed meanwhile.
. tests/drills/s3_replicas/common.sh
outage_s=${DRILL_OUTAGE_S:-20} interval_s=60
start_cluster 2
create_volume
stop_scheduler
fill_with_snapshots
back_up data
start_scheduler
start_load

say "the bucket hangs"
kill -STOP "$UBS_TEST_SERVER_PID"
until=$((SECONDS + outage_s))
load_advances

say "clientd is killed, which disconnects the load"
dev kill clientd
! wait "$load" || fail "the load did not notice that clientd was killed"
dev start clientd
wait_for 120 "the export" nbdinfo --size "$uri"
verify_hot
verify_cold
start_load
while [ $SECONDS -lt $until ]; do load_advances; done

say "the bucket returns"
generation=$(shown 'it["headGeneration"]')
kill -CONT "$UBS_TEST_SERVER_PID"
began=$SECONDS
has_caught_up() { is_offloaded "$generation" && is_protected data; }
wait_for $((2 * interval_s)) "a new offload" has_caught_up
took=$((SECONDS - began))
stop_load
stop_scheduler

ubsctl snapshot create data@now
remember data@two data@now
prove_s3_replica
passed "no IO failed in an outage of $outage_s s, and the S3 replica caught up $took s after it"
