#!/usr/bin/env bash
# After a key rotation, every machine is lost with its disks. The bucket and the saved keys restore the cluster, and the
# volume from its encrypted backup.
. tests/drills/lib/recovery.sh
needs_security
begin 3
enable_metadata_backups
manual 'ubsctl backup new-key /etc/ublkstor/buckets/site.key' "/etc/ublkstor=$dir"
echo "key_file = \"$dir/buckets/site.key\"" >> "$dir/buckets/site.toml"
manual 'ubsctl volume label data tier=gold'
manual 'ubsctl schedule create nightly --selector tier=gold --bucket site --at 02:30 --keep-daily 7 --keep-weekly 4'
manual 'ubsctl schedule run nightly'
rotate_key
load_ends
manual 'ubsctl backup create data --bucket site'
attach_data
wait_for 60 "a metadata backup" is_backed_up

say "all machines are lost"
lose_members metad1 metad2 metad3
for server in storaged{1,2,3}; do wipe_server "$server"; done
dev kill clientd
erase clientd
manual 'ubsctl backup export data --bucket site --to data.img' "data.img=$work/data.img"
ubs-verify check "$work/data.img" --journal "$work/journal" --since clean

say "metad is restored"
on metad1 install_saved_key
on metad1 restore
start_members metad1 metad2 metad3
manual 'ubsctl volume force-detach data --yes'
# shellcheck disable=SC2016 # the text of the manual
{
    manual 'ubsctl volume delete $(ubsctl volume ls -o name) --with-snapshots --now --yes'
    manual 'ubsctl store rm $(ubsctl store ls -o name)'
    manual 'ubsctl server rm $(ubsctl server ls -o name)'
}

say "new machines join under the old names"
for server in storaged{1,2,3}; do
    new_token 'ubsctl token storage --for node4' "node4=$server"
    join_with_disks "$server"
done
join_again clientd
dev start clientd
wait_for 60 "the stores" stores_online 6
manual 'ubsctl backup restore data --bucket site'
load_begins clean
end "a cluster was restored from its bucket and its saved keys"
