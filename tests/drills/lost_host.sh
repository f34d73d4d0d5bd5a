#!/bin/sh
# A host dies under load, and its volume continues on another one. That host is revoked, loses its identity and joins
# again. Finally all daemons crash.
. tests/drills/lib/recovery.sh
begin 3
new_machine clientd2 clientd 9020
if is_secure; then
    new_token 'ubsctl token storage --for node4' storage=client node4=clientd2
    on clientd2 use_token 'ubsctl join ubs1...'
fi
dev start clientd2
is_online() { ubsctl host ls | grep '^clientd2 .* online'; }
wait_for 60 "the second host" is_online

say "the host dies"
dev kill clientd
load_exits 3
manual 'ubsctl volume force-detach data --yes'
host=clientd2
load_begins unclean
manual_when_ready 'ubsctl host rm HOST' HOST=dev

if is_secure; then
    check_refused "$dir/clientd/identity.pem"
    say "the second host is revoked and reinstalled, and keeps its volume"
    cp -p "$dir/clientd2/identity.pem" "$work/revoked.pem"
    manual 'ubsctl security revoke node4 --role client' node4=clientd2
    check_refused "$work/revoked.pem"
    dev kill clientd2
    load_exits 3
    erase clientd2
    join_again clientd2
    dev start clientd2
    wait_for 120 "the export" nbdinfo --size "$device"
    load_begins unclean
    check_refused "$work/revoked.pem"
fi

say "all machines crash, and metad starts last"
wait_until_healthy data
all='clientd2 storaged1 storaged2 storaged3 metad1 metad2 metad3'
for daemon in $all; do dev kill "$daemon"; done
load_exits 3
rm -r "$dir/clientd2/run"
for daemon in $all; do dev start "$daemon"; done
wait_for 120 "the export" nbdinfo --size "$device"
load_begins unclean
wait_until_healthy data
manual 'ubsctl volume guesses data'
manual_when_ready 'ubsctl doctor' 'doctor=doctor --cluster-only'
end "no flushed write was lost with a host, or in a crash of all daemons"
