#!/usr/bin/env bash
# The server with the full replica of a volume and its clone is wiped under load. Both are rebuilt from the bucket.
. tests/drills/s3_replicas/common.sh
start_cluster 3
create_volume
stop_scheduler
fill_with_snapshots
ubsctl snapshot clone data@two copy --wait
clone_uri=$(ubsctl volume attach copy --on dev --via nbd --wait)
uri=$clone_uri write_cold 32 8
uri=$clone_uri nbd_fio --name=discard --rw=trim --bs=1m --offset=48m --size=4m
back_up data
back_up copy
uri=$clone_uri write_cold 36 8 # only on the disks
ubsctl volume detach copy --wait
remember data@one data@two data@three copy
start_scheduler
start_load

server=$(full_server) store=$(replica_on "$(full_server)")
say "$server is wiped"
wipe_server "$server"
load_advances
compare "on the S3 replica"
wait_for 120 "$server to be offline" is_offline "$server"

say "the replicas are rebuilt"
manual 'ubsctl store give-up store-3' "store-3=$store"
manual 'ubsctl store evacuate store-3 --wait' "store-3=$store"
manual 'ubsctl resilver ls --watch'
wait_for 120 "full replication of the volume" is_protected data
wait_for 120 "full replication of the clone" is_protected copy
load_advances

say "the gateway stops, so that only the new replicas are read"
dev stop "$(gateway)"
stop_load
verify_cold
compare "on the rebuilt replica"
passed "a volume, its snapshots and its clone were rebuilt from the bucket without an IO error"
