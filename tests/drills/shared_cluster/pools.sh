#!/usr/bin/env bash
# Volumes stay in their pools through a drain, a rebalance, a replacement, and a recovery and a rebuild of metad.
. tests/drills/shared_cluster/common.sh
volumes=${DRILL_VOLUMES:-200}
create_pools
! is_secure || (umask 077 && on metad1 ubsctl security key > "$work/cluster.key")
# The volumes provision the same space whatever their number, so that the rebalance has work to do.
size=$((volumes < 200 ? 800 / volumes : 4))MiB
shape=(--replicas 2 --stride 2)
for pool in default hdd; do
    import_random $pool-data "${shape[@]}" --pool $pool
    for n in $(seq 2 $((volumes / 2))); do
        ubsctl volume create "$pool-$n" --size "$size" --shard 4MiB "${shape[@]}" --pool $pool > /dev/null
    done
    expect_pool $pool $pool-
done
fast=$(volume_field default-data id) slow=$(volume_field hdd-data id)
check_pools "after their creation"
slices_on() { query "[.items[] | select(.server == \"$1\") | .slices $2] == [true, true]" store ls; } # SERVER CONDITION

say "storaged4 is drained"
slices_on storaged4 '> 0' || fail "a store of storaged4 has nothing to drain"
manual 'ubsctl server drain s3 --wait' s3=storaged4
check_pools "after the drain"
wait_for 120 "an empty server" slices_on storaged4 '== 0'

say "a rebalance fills it again"
manual 'ubsctl server uncordon s3' s3=storaged4
manual 'ubsctl rebalance' 'rebalance=rebalance --wait'
check_pools "after the rebalance"
slices_on storaged4 '> 0' || fail "the rebalance has left out a pool"

say "storaged4 is lost, and replaced automatically"
stores=$(stores_of storaged4)
manual 'ubsctl cluster limits --replace-after 30m' 30m=5s
wipe_server storaged4
wait_for 900 "the replacement" query 'all(.items[].slices[]; .server != "storaged4")' volume ls
manual 'ubsctl cluster limits --replace-after 30m'
manual 'ubsctl store rm store-5 && ubsctl server rm s3' "store-5=$stores" s3=storaged4
check_pools "after the replacement"

say "metad is recovered from a copy that lacks a volume"
for member in metad{1..3}; do dev stop "$member"; done
save_copy metad1
for member in metad{1..3}; do dev start "$member"; done
wait_for 60 "the stores" stores_online 6
import_random late "${shape[@]}" --pool hdd
expect_pool hdd late
late=$(volume_field late id)
lose_members metad{1..3}
revert metad1
on metad1 recover
start_members metad{1..3}
adopt "$late" late
check_pools "after the recovery"

say "metad is rebuilt"
lose_members metad{1..3}
for daemon in clientd storaged{1..3}; do dev stop "$daemon"; done
take_inventories storaged{1..3}
on metad1 install_saved_key
on metad1 rebuild_exits 0
start_members metad1
for server in storaged{1..3}; do dev start "$server"; done
check_pools "after the rebuild"
check_content "$fast" default-data
check_content "$slow" hdd-data
ubsctl meta fsck
echo "$volumes volumes stayed in their pools"
