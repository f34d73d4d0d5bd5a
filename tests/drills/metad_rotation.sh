#!/bin/sh
# metad loses its quorum under load during a key rotation. The administrator and a stopped server have not renewed their
# identities, and keep them.
. tests/drills/lib/recovery.sh
needs_security
begin 3
dev stop storaged3
ubsctl meta members | grep '^2 .* leader' || manual_when_ready 'ubsctl meta transfer --to 2'
begin_rotation

say "the quorum is lost, and the operator forgets the option"
lose_members metad1 metad3
on metad2 manual 'systemctl stop metad'
on metad2 recover | grep -- --keep-previous-key || fail "metad does not name the option"
for part in log state member.toml; do rm -r "${dir:?}/metad2/$part"; done
mv "$dir"/metad2/before-lineage-*/* "$dir/metad2"
rmdir "$dir"/metad2/before-lineage-*

say "the recovery keeps the previous key"
on metad2 manual 'metad --config /etc/ublkstor/metad.toml --recover ublkstor --keep-previous-key' 'recover ublkstor=recover dev'
start_members metad2 metad1 metad3
dev start storaged3
wait_for 60 "the stores" stores_online 6
load_keeps_device
finish_rotation
end "a rotation was finished after a recovery, and no identity had to join again"
