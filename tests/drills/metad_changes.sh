#!/bin/sh
# A member of metad is reverted to a copy from before a key rotation. Then members are added, readdressed, removed and
# moved, all under load.
. tests/drills/lib/recovery.sh
begin 3
dev stop metad3
save_copy metad3
dev start metad3
wait_for 60 "three voters" voters_are 3
ubsctl meta members | grep '^2 .* leader' || manual_when_ready 'ubsctl meta transfer --to 2'
rotate_key
ubsctl volume create later --size 32MiB --wait

say "metad3 is reverted"
dev stop metad3
revert metad3
give_key metad2 metad3 --again
dev start metad3
wait_for 60 "metad3 to move its old data aside" test -d "$dir/metad3/set-back-1"
manual 'ubsctl meta add 3 node3:7700 --wait' "node3:7700=$(address_of metad3)"

say "member 4 is added"
new_machine metad4 metad3 9040
sed -i 's/id = 3$/id = 4/' "$dir/metad4.toml"
manual 'ubsctl meta add 4 node4:7700' "node4:7700=$ip:9040"
give_key metad2 metad4
on metad4 manual 'systemctl enable --now metad'
wait_for 120 "four voters" voters_are 4

say "member 4 gets another address, and is removed"
sed -i s/:9040/:9042/ "$dir/metad4.toml"
on metad4 systemctl restart metad
manual 'ubsctl meta add 3 node9:7700 --wait' "3 node9:7700=4 $ip:9042"
manual 'ubsctl meta rm 4 --wait'
on metad4 manual 'systemctl disable --now metad'

say "member 3 moves to another machine"
new_machine metad9 metad3 9090
give_key metad2 metad9
on metad9 manual 'systemctl enable --now metad'
manual 'ubsctl meta add 3 node9:7700 --wait' "node9:7700=$ip:9090"
manual 'ssh node3 systemctl disable --now metad' node3=metad3
wait_for 60 "three voters" voters_are 3

say "the quorum depends on the new machine"
dev stop metad2
ubsctl volume show later
end "a reverted member rejoined, and members were added, removed and moved"
