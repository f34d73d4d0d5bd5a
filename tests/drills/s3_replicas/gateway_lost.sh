#!/usr/bin/env bash
# The disk of the gateway is replaced. The new one receives only the data that was written since the last backup.
. tests/drills/s3_replicas/common.sh
start_cluster 2
create_volume
stop_scheduler
fill_with_snapshots
back_up data

server=$(gateway)
say "the disk of $server is wiped"
write_cold 0 12
lose_disk "$server"
write_cold 64 12
written=$((24 << 20))
copied() { metric clientd 'ubs_volume_events_total.*kind="resilvered_bytes"'; }
before=$(copied)
replace_disk
copied=$(($(copied) - before))
((copied >= written && copied * 10 <= written * 11)) ||
    fail "$copied bytes were copied, and $written were written since the backup"

ubsctl snapshot create data@now
remember data@one data@two data@three data@now
prove_s3_replica
passed "a new gateway received $copied bytes for $written written since the backup"
