#!/bin/sh
# A volume goes from two replicas to three and back under load. Then it is spread over four stores.
. tests/drills/words.sh
copies=2
begin 4 --replicas 2 --stride 2
began=$(now)
manual 'ubsctl volume set data --replicas 3 --dry-run'
manual 'ubsctl volume set data --replicas 3 --wait'
took=$(($(now) - began))
in_sync 3 || fail "fewer than three replicas are in sync"
load_lives "with the third replica"
manual 'ubsctl volume set data --replicas 3 --wait' '--replicas 3=--replicas 2'
same=$(ubsctl volume show data -o json | field replicas)
[ "$same" = 2 ] || fail "the volume has $same replicas"
manual 'ubsctl volume set data --stride 12 --wait' '--stride 12=--stride 4'
load_lives "on four stores"
copies=8 # two replicas of each quarter of the volume
end "a third replica was added in $took s and removed again; then two replicas were spread over four stores"
