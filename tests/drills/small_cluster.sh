#!/bin/sh
# Five servers, and a volume that lies on all of them: one is emptied, and another one is lost for good. No store can take
# all that these had, so it goes in pieces.
. "${0%/*}/words.sh"
begin 5 --stride 5 --shard 8MiB
load_ends # without a device it completes no snapshots
ubsctl snapshot create data@before --timeout 300
load_begins
began=$(now)

say "storaged2 is to go"
store=$(store_of storaged2)
manual 'ubsctl server drain s3 --wait' s3=storaged2
manual 'ssh s3 systemctl disable --now storaged' s3=storaged2
manual 'ubsctl store rm store-5 && ubsctl server rm s3' "store-5=$store" s3=storaged2
load_lives "without storaged2"

say "storaged4 is lost for good"
store=$(store_of storaged4)
ubsctl dev kill storaged4 --dir "$dir"
rm -r "${dir:?}/storaged4"
wait_for 120 "a store that is offline" store_is "$store" offline
manual 'ubsctl store give-up' "give-up=give-up $store"
manual 'ubsctl server drain s3 --wait' s3=storaged4
manual 'ubsctl store rm store-5 && ubsctl server rm s3' "store-5=$store" s3=storaged4
took=$(($(now) - began))

say "each of the three that are left has everything"
manual 'ubsctl snapshot compare data@tue' tue=before
ubsctl server can-stop storaged1 storaged3
end "five servers became three in $took s"
