#!/bin/sh
# After a key rotation, two of three metad members lose their directories and keys under load. The third is recovered
# alone, and the other two rejoin.
. tests/drills/lib/recovery.sh
begin 3
rotate_key

say "metad1 and metad3 lose their directories"
began=$(now)
lose_members metad1 metad3
manual_exits 1 'ubsctl cluster status'
load_lives "without metad"

say "metad2 is recovered as the only member, and admits the others without a command"
on metad2 manual 'systemctl stop metad'
on metad2 recover
start_members metad2
for member in metad1 metad3; do
    give_key metad2 $member
    dev start $member
done
wait_for 180 "three members" voters_are 3
took=$(($(now) - began))

say "the device stays in use, also when a replica leaves and rejoins"
load_keeps_device
server=$(volume_field data server)
dev kill "$server"
load_lives "without $server"
dev start "$server"
wait_until_healthy data
end "metad was recovered from one of three directories in $took s"
