#!/bin/sh
# Under load, a server is reinstalled with one old and one empty disk. A new server then joins, receives a disk of
# another one, and dies, so that metad replaces its replicas.
. tests/drills/lib/recovery.sh
needs_security
begin 3
import_random wide --stride 6

say "storaged2 loses its identity, its configuration and one disk"
stores=$(stores_of storaged2)
disk=$(disk_of "$(replica_on storaged2)")
cp -p "$dir/storaged2/identity.pem" "$work/replaced.pem"
dev kill storaged2
erase storaged2
address=$(address_of storaged2)
delete_disks "$disk"
rm "$work/storaged2/storaged.toml"
ln -sf "$work/storaged2/storaged.toml" "$dir/storaged2.toml" # `join` writes this file
load_lives "without storaged2"
new_token 'ubsctl token storage,client --for node4' ,client= node4=storaged2
join_with_disks storaged2 "--data-dir $dir/storaged2 --listen $address"
wait_for 120 "the stores" stores_online 6
manual 'ubsctl resilver ls --watch'
wait_until_healthy data wide
[ "$(stores_of storaged2)" = "$stores" ] || fail "storaged2 has other stores than $stores"
check_refused "$work/replaced.pem"

say "storaged4 joins"
new_machine storaged4 storaged1 9040
new_token 'ubsctl token storage --for node4' node4=storaged4
manual 'ubsctl security revoke-token TOKEN' "TOKEN=$(cat "$work/token")"
on storaged4 manual_exits 2 'ubsctl join ubs1...' "ubs1...=$(cat "$work/token")"
new_token 'ubsctl token storage --for node4' node4=storaged4
join_with_disks storaged4
wait_for 60 "the new stores" stores_online 8

say "a disk moves from storaged3 to storaged4"
store=$(replica_on storaged3)
disk=$(disk_of "$store")
unlist_disk storaged3 "$disk"
on storaged3 systemctl restart storaged
mv "$disk" "$dir/storaged4/moved.img"
list_disk storaged4 "$dir/storaged4/moved.img"
on storaged4 systemctl restart storaged
has_advice() { ubsctl events | grep "allow-move $store"; }
wait_for 120 "the advice" has_advice
manual 'ubsctl security allow-move STORE --to SERVER' "STORE=$store" SERVER=storaged4
wait_for 120 "the move" replica_on storaged4
wait_until_healthy data wide

say "storaged4 dies, and is replaced automatically"
manual 'ubsctl cluster limits --replace-after 30m' 30m=5s
wipe_server storaged4
wait_for 180 "a new replica" replica_on storaged3
wait_until_healthy data wide
ubsctl snapshot create wide@end
ubsctl snapshot compare wide@end
check_content wide
end "a server was reinstalled, a disk was moved, and a dead server was replaced"
