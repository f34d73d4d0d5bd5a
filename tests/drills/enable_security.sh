#!/bin/sh
# A cluster without a key becomes secure under load, goes back to accepting plaintext, and refuses it again.
DRILL_PLAIN=1
. tests/drills/words.sh
disks=2
begin 3

say "security begins"
on metad1 manual 'ubsctl security begin' > "$work/printed"
on metad1 manual '(umask 077; ubsctl security key > cluster.key.copy)' "cluster.key.copy=$work/cluster.key"
for n in 2 3; do
    sed -n "/^as root on member $n /{n;s/.* //p}" "$work/printed" > "$work/token"
    on metad$n use_token 'ubsctl join ubs1...'
done
add_administrator
manual_when_ready 'ubsctl security require'
check_refused none
load_lives "with certificates"
manual 'ubsctl security wire encrypted'
load_lives "with encryption"

say "the CSI controller gets an identity and a volume"
manual 'ubsctl token csi | ubsctl join - --name kubernetes --identity csi.pem' "csi.pem=$work/csi.pem"
ubsctl volume create claim --size 32MiB --wait
grow_as_csi() { ubsctl --identity "$work/csi.pem" volume grow claim --size 64MiB; }
! grow_as_csi || fail "the CSI controller may change a volume of the administrator"
manual 'ubsctl security give-to-csi VOLUME' VOLUME=claim
grow_as_csi

say "security is relaxed, and required again"
manual 'ubsctl security relax'
ubsctl --identity none volume ls
manual_when_ready 'ubsctl security require'
check_refused none
ubsctl --identity "$work/cluster.key" status | grep '^security  *required.*encrypted' || fail "the cluster is not secure"
end "security was enabled without a restart"
