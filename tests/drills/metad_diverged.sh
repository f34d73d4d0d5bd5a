#!/bin/sh
# Two members of metad are reverted, and elect a leader without the third. The operator keeps the history of the third.
# Then the quorum is lost together with the key.
. tests/drills/lib/recovery.sh
begin 3
load_ends
others='storaged1 storaged2 storaged3 clientd'
for daemon in $others; do dev stop "$daemon"; done # they would make the reverted members stop serving
ubsctl meta members | grep '^1 .* leader' || manual_when_ready 'ubsctl meta transfer --to 2' 2=1
for member in metad2 metad3; do
    dev stop $member
    save_copy $member
    dev start $member
    wait_for 60 "three voters" voters_are 3
done
ubsctl volume label data history=kept
ubsctl volume label data later=yes # with this entry, metad1 saves that the previous one is committed
has_label() { ubsctl volume show data | grep history=kept; }

say "metad2 and metad3 are reverted, and continue without metad1"
for member in metad1 metad2 metad3; do dev kill $member; done
for member in metad2 metad3; do
    revert $member
    dev start $member
done
wait_for 60 "a leader" ubsctl volume label data history=lost
dev start metad1
has_diverged() { ubsctl cluster status | grep 'has committed entries'; }
wait_for 60 "metad1 to notice" has_diverged

say "the history of metad1 is kept"
lose_members metad2 metad3
dev stop metad1
on metad1 recover
start_members metad1 metad2 metad3
has_label || fail "the change of metad1 is lost"

if is_secure; then
    say "the quorum and the key are lost"
    lose_members metad2 metad3
    dev stop metad1
    mv "$dir/metad1/cluster.key" "$work/retired.key"
    (umask 077 && manual 'ubsctl security key --new' > "$work/cluster.key")
    on metad1 install_saved_key
    on metad1 recover
    start_members metad1 metad2 metad3
    add_administrator
    for daemon in $others; do join_again "$daemon"; done
fi
for daemon in $others; do dev start "$daemon"; done
wait_until_healthy data
load_begins clean
end "metad was recovered from a member that had diverged"
