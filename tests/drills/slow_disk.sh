#!/bin/sh
# A server answers slowly under load. The host reports its store, and the operator evacuates it.
. tests/drills/words.sh
begin 4
server=$(volume_field data server)
store=$(replica_on "$server")
pid=$(pid_of "$server")

say "$server runs for only a part of each second"
while [ ! -e "$work/repaired" ] && kill -STOP "$pid"; do
    sleep 0.9
    kill -CONT "$pid"
    sleep 0.05
done &
background=$!
has_warning() { ubsctl doctor --cluster-only | grep "$store .* slow"; }
wait_for 120 "the doctor's warning" has_warning
manual 'ubsctl server cordon' "cordon=cordon $server"
manual 'ubsctl store evacuate STORE --wait' "STORE=$store"
! replica_on "$server" || fail "the replica has not moved"

say "the cause is fixed"
touch "$work/repaired"
wait $background
background=''
manual 'ubsctl server uncordon s3' "s3=$server"
manual 'ubsctl store uncordon store-3' "store-3=$store"
end "a slow store was reported and evacuated"
