#!/bin/sh
# A server is drained under load, stopped and removed. Every shard keeps all its replicas throughout.
. tests/drills/words.sh
begin 4
server=$(ubsctl volume show data -o json | field server)
stores=$(stores_of "$server")

say "$server is drained"
began=$(now)
manual 'ubsctl server drain s3 --dry-run' "s3=$server"
(
    while [ ! -e "$work/empty" ]; do
        in_sync 3 || ubsctl volume show data > "$work/fewer"
        sleep 0.2
    done
) &
background=$!
manual 'ubsctl server drain s3 --wait' "s3=$server"
took=$(($(now) - began))
touch "$work/empty"
wait $background
background=''
[ ! -e "$work/fewer" ] || { cat "$work/fewer"; fail "there were fewer than three replicas in sync"; }
manual 'ssh s3 systemctl disable --now storaged' "s3=$server"
rm -r "${dir:?}/$server"
manual 'ubsctl store rm store-5 && ubsctl server rm s3' "store-5=$stores" "s3=$server"
load_lives "without the server"
end "a server was drained in $took s and removed"
