#!/bin/sh
# Two of three metad members lose their directories under load. The third is recovered alone, and the other two rejoin.
. "${0%/*}/words.sh"
begin 3

say "metad1 and metad3 lose their directories"
began=$(now)
for member in metad1 metad3; do
    ubsctl dev kill $member --dir "$dir"
    rm -r "${dir:?}/$member"
    mkdir "$dir/$member"
done
! ubsctl cluster status --timeout 10 || fail "one of three members must not have a quorum"
load_lives "without metad"

say "metad2 is recovered as the only member"
machine=metad2
manual 'systemctl stop metad'
manual 'runuser -u ublkstor -- metad --config /etc/ublkstor/metad.toml --recover ublkstor' \
    "/etc/ublkstor/metad.toml=$dir/metad2.toml" '--recover ublkstor=--recover dev'
manual 'systemctl start metad'
wait_for 60 "a leader" ubsctl volume show data
for machine in metad1 metad3; do systemctl start metad; done
votes() { [ "$(ubsctl meta members --no-headers | grep -c ' \(leader\|follower\) ')" = 3 ]; }
wait_for 180 "three members" votes
took=$(($(now) - began))

say "attached volumes must be detached and attached again"
load_ends
load_begins
end "metad was recovered from one of three directories in $took s"
