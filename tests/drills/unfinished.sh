#!/bin/sh
# Three imports are killed. One is repeated, and one is cleaned up. Then metad and a server are lost permanently, and the
# operator accepts the remaining replicas and the partial contents of the third import.
. tests/drills/lib/recovery.sh
needs_security
begin 3
head -c 24M /dev/urandom > "$work/source.img"
kill_import() { # kill_import NAME: while it waits for the rest of its input
    mkfifo "$work/$1.pipe"
    (exec_ubsctl volume import "$1" --from - --raw --size 64MiB --stride 3 --sector-size 4096 < "$work/$1.pipe") &
    background=$!
    {
        cat "$work/source.img"
        kill -9 $background
    } > "$work/$1.pipe"
    wait $background || [ $? = 137 ]
    background=''
    ubsctl volume show "importing-$1" > /dev/null
}

say "imports are killed"
kill_import vm1
temporary=$(ubsctl host ls -o name | grep ^import-)
kill_import again
kill_import partial
manual 'ubsctl volume force-detach importing-vm1 --yes'
manual 'ubsctl volume delete importing-vm1 --now --yes'
manual_when_ready 'ubsctl host rm import-…' "import-…=$temporary"
import_random again
check_content again
[ "$(ubsctl volume ls -o name | grep ^importing-)" = importing-partial ] || fail "an import has left a volume"
data=$(volume_field data id) partial=$(volume_field importing-partial id)

say "metad and storaged3 are lost"
wait_until_healthy data
load_ends
on metad1 manual '(umask 077; ubsctl security key > cluster.key.copy)' "cluster.key.copy=$work/cluster.key"
lose_members metad1 metad2 metad3
wipe_server storaged3
for daemon in clientd storaged1 storaged2; do dev stop $daemon; done
take_inventories storaged1 storaged2
on metad1 install_saved_key
on metad1 rebuild_exits 1 --partial
on metad1 rebuild_exits 0 --partial --accept-stale
start_members metad1 metad2 metad3
for daemon in storaged1 storaged2 clientd; do dev start $daemon; done
wait_for 60 "the stores" stores_online 4
ubsctl volume rename "$data" data

say "the partial contents are accepted"
is_verified() { ! ubsctl volume accept-unfinished "$partial" 2>&1 | grep 'has not been verified'; }
wait_for 60 "the verification of the unfinished volume" is_verified
health_is "$partial" unavailable || fail "the unfinished volume is available"
manual_exits 3 'ubsctl volume accept-unfinished data' "data=$partial"
manual 'ubsctl volume accept-unfinished data --yes' "data=$partial"
uri=$(ubsctl volume attach "$partial" --on dev --via nbd --wait --timeout 300)
nbdcopy "$uri" null:

say "a new server receives the missing replicas"
new_machine storaged4 storaged1 9040
new_token 'ubsctl token storage --for node4' node4=storaged4
join_with_disks storaged4
wait_for 60 "the stores" stores_online 6
load_begins clean
end "killed imports were cleaned up, and metad was rebuilt without one server"
