#!/usr/bin/env bash
# The servers of both replicas are wiped. The volume is restored from its newest backup, and gets an S3 replica again.
. tests/drills/s3_replicas/common.sh
start_cluster 4
create_volume
stop_scheduler
fill_with_snapshots
back_up data
remember data
old=$(shown 'it["id"]')
pinned=$(ubsctl backup ls data --bucket site -o json | json 'max(b["point"] for b in it["items"] if b["pinned"])')
code=0
ubsctl backup delete "data@$pinned" --bucket site --yes || code=$?
[ $code = 3 ] || fail "deleting a pinned backup: exit code $code"

servers=("$(full_server)" "$(gateway)")
stores="$(stores_of "${servers[0]}") $(stores_of "${servers[1]}")"
for server in "${servers[@]}"; do wipe_server "$server"; done
for server in "${servers[@]}"; do wait_for 120 "$server to be offline" is_offline "$server"; done

manual 'ubsctl volume force-detach data --yes'
manual 'ubsctl volume delete data --with-snapshots --now --yes'
manual 'ubsctl store rm store-1 store-2' "store-1 store-2=$stores"
manual 'ubsctl backup restore data --bucket site --instant'
manual 'ubsctl resilver ls --watch'
start_scheduler
manual 'ubsctl volume set data --s3-replica site --wait'
stop_scheduler
compare "after the restore"

manual 'ubsctl backup delete data@12 --bucket site --unpin --yes' "data@12=$old@$pinned"
! ubsctl backup show "$old@$pinned" --bucket site || fail "the backup was not deleted"
passed "a volume was restored after the loss of both servers"
