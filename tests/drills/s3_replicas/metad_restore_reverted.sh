#!/usr/bin/env bash
# A disk with one of two replicas is reverted to an old image, and metad is restored from a backup. Both replicas match
# their checksums, and a vote would choose the old one, which is in the lowest slot (rule B10). Needs qemu-io.
. tests/drills/lib/recovery.sh
create_cluster 3 2 64MiB
enable_metadata_backups
ubsctl volume create data --size 8MiB --replicas 2 --stride 2 --wait
on_volume() { # on_volume OPTION...: runs qemu-io in a new attachment
    attach_data
    timeout 300 qemu-io -f raw "$@" "$device" || fail "qemu-io $*"
    ubsctl volume detach data --wait --timeout 300
}
on_volume -c 'write -q -P 1 0 8M' -c flush
server=$(volume_field data server) # the slices are listed in the order of their slots
disk=$(disk_of "$(replica_on "$server")")
dev stop "$server"
cp --sparse=always "$disk" "$work/old.img"
dev start "$server"
wait_for 60 "the stores" stores_online $((2 * disks))
wait_until_healthy data
on_volume -c 'write -q -P 2 0 8M' -c flush
in_sync 2 || fail "a replica has missed the new data"
wait_for 60 "a metadata backup" is_backed_up

say "the disk of $server is reverted, and metad is restored"
! is_secure || cp -p "$dir/metad1/cluster.key" "$work/cluster.key"
lose_members metad1 metad2 metad3
for daemon in clientd storaged1 storaged2; do dev stop $daemon; done
cp --sparse=always "$work/old.img" "$disk"
on metad1 install_saved_key
on metad1 restore
start_members metad1 metad2 metad3
for daemon in storaged1 storaged2 clientd; do dev start $daemon; done
on_volume -c 'read -q -P 2 0 8M'

say "the reverted replica is resilvered"
wait_for 120 "two replicas in sync" in_sync 2
wait_until_healthy data
ubsctl snapshot create data@end --timeout 300
manual 'ubsctl snapshot compare data@tue' tue=end
on_volume -c 'read -q -P 2 0 8M'
ubsctl meta fsck
say "passed: the new data survived a reverted disk and a restore of metad"
