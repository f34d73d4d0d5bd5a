#!/bin/sh
# A volume is spread over four servers with two disks each, and one server is lost permanently. Its replica is divided
# among the other servers, although the dead server's second disk is still registered. Another volume grows meanwhile.
. tests/drills/words.sh
disks=2
begin 4 --stride 4 --shard 8MiB
began=$(now)

say "storaged2 is lost permanently"
store=$(replica_on storaged2)
ubsctl volume create unused --size 32MiB --stride 4 --shard 8MiB --wait
wipe_server storaged2
wait_for 120 "a store that is offline" store_is "$store" offline

say "a detached volume grows"
manual 'ubsctl volume grow data --size 200GiB --wait' data=unused 200GiB=64MiB

say "$store is evacuated"
manual 'ubsctl store give-up' "give-up=give-up $store"
manual 'ubsctl store evacuate store-5' "store-5=$store --wait"
ubsctl store rm "$store"
took=$(($(now) - began))
end "a disk of a dead server was evacuated $took s after the loss"
