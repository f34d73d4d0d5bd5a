#!/bin/sh
# A metad member loses its directory and rejoins. Later its old directory is restored, and must not be used.
. tests/drills/lib/recovery.sh
begin 3
member() { ubsctl meta members --no-headers | grep -q "^3 .* $1 .* $2 "; } # member INCARNATION ROLE

say "metad3 loses its directory"
began=$(now)
dev kill metad3
mv "$dir/metad3" "$work/old"
mkdir "$dir/metad3"
give_key metad1 metad3
dev start metad3
wait_for 180 "metad3 to vote" member 1 follower
took=$(($(now) - began))
ubsctl volume create later --size 32MiB --wait

say "the old directory is restored"
dev stop metad3
rm -r "${dir:?}/metad3"
cp -a "$work/old" "$dir/metad3"
dev start metad3
useless() { ubsctl cluster status | grep '^3 .*old'; }
wait_for 60 "metad3 to report that its directory is outdated" useless
ubsctl volume show later

say "the old directory is deleted again"
dev stop metad3
erase metad3
give_key metad1 metad3
dev start metad3
address=$(address_of metad3)
manual 'ubsctl meta add 3 node3:7700' "node3:7700=$address"
wait_for 60 "metad3 to vote" member 2 follower
end "a metad member with an empty directory voted again after $took s, and its old directory did no harm"
