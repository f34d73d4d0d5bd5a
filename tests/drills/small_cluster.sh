#!/bin/sh
# A volume is spread over five servers. One is drained, and another is lost permanently. No remaining store can take all
# the data of either, so it is divided among several stores.
. tests/drills/words.sh
begin 5 --stride 5 --shard 8MiB
ubsctl snapshot create data@before --timeout 300
began=$(now)

say "storaged2 is drained"
stores=$(stores_of storaged2)
manual 'ubsctl server drain s3 --wait' s3=storaged2
manual 'ssh s3 systemctl disable --now storaged' s3=storaged2
manual 'ubsctl store rm store-5 && ubsctl server rm s3' "store-5=$stores" s3=storaged2
load_lives "without storaged2"

say "storaged4 is lost permanently"
stores=$(stores_of storaged4)
wipe_server storaged4
wait_for 120 "a store that is offline" store_is "${stores%% *}" offline
manual 'ubsctl store give-up' "give-up=give-up $stores"
manual 'ubsctl server drain s3 --wait' s3=storaged4
manual 'ubsctl store rm store-5 && ubsctl server rm s3' "store-5=$stores" s3=storaged4
took=$(($(now) - began))

say "each of the three remaining servers has all the data"
manual 'ubsctl snapshot compare data@tue' tue=before
ubsctl server can-stop storaged1 storaged3
end "the cluster shrank from five servers to three in $took s"
