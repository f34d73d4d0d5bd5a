#!/bin/sh
# All members of metad are reverted under load. The first time, their newer directories still exist. The second time,
# metad is recovered from a copy that has missed a key rotation, a move and new volumes.
. tests/drills/lib/recovery.sh
begin 4
all_members() { for member in metad1 metad2 metad3; do "$@" $member; done; }
all_members dev stop
all_members save_copy
all_members dev start
wait_for 60 "the stores" stores_online $((4 * disks))
import_random new
new=$(volume_field new id)

say "all members start on old copies"
set_aside() { cp -a --sparse=always "$dir/$1" "$work/$1.newer"; }
put_back() { rm -r "${dir:?}/$1" && mv "$work/$1.newer" "$dir/$1"; }
has_noticed() { ubsctl cluster status | grep 'reverted to an old copy'; }
all_members dev stop
all_members set_aside
all_members revert
all_members dev start
wait_for 60 "metad to notice" has_noticed
load_lives "with a reverted metad"
all_members dev kill
all_members put_back
all_members dev start
wait_for 60 "three voters" voters_are 3
wait_for 60 "the stores" stores_online $((4 * disks))

rotate_key
if is_secure; then
    import_random unwanted
    unwanted=$(volume_field unwanted id)
fi
server=$(volume_field data server)
manual 'ubsctl server drain s3 --wait' "s3=$server"

say "only the old copy of metad1 remains"
lose_members metad1 metad2 metad3
revert metad1
on metad1 install_saved_key
on metad1 recover
start_members metad1 metad2 metad3
load_keeps_device
adopt "$new" new
if is_secure; then
    wait_for 60 "the unwanted volume" leftover_is "$unwanted" blocked
    manual 'ubsctl store delete-leftovers UUID --yes' "UUID=$unwanted"
fi
has_no_leftovers() { listed=$(ubsctl store leftovers -o name) && [ -z "$listed" ]; }
wait_for 120 "the end of the leftovers" has_no_leftovers
! replica_on "$server" || fail "the move off $server was not adopted"
manual_when_ready 'ubsctl doctor' 'doctor=doctor --cluster-only'
end "metad was recovered from an old copy, and adopted a move and a volume"
