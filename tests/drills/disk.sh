#!/bin/sh
# A disk fails under load and is replaced by an empty one.
. "${0%/*}/words.sh"
begin 3

say "the disk of storaged2 is lost"
ubsctl dev kill storaged2 --dir "$dir"
rm "$dir/storaged2/store.img"
sed -i /^create_bytes/d "$dir/storaged2.toml" # storaged must not recreate the missing file
ubsctl dev start storaged2 --dir "$dir"
store=$(store_of storaged2)
wait_for 60 "a faulted store" store_is "$store" faulted
load_lives "without the disk"

say "the disk is replaced"
began=$(now)
new=$dir/storaged2/new.img
truncate -s 512M "$new"
manual 'ubsctl store replace store-3 /dev/disk/by-id/nvme-NEW' "store-3=$store" "/dev/disk/by-id/nvme-NEW=$new"
sed -i "s|^path = .*|path = \"$new\"|" "$dir/storaged2.toml"
machine=storaged2
manual 'systemctl restart storaged'
manual 'ubsctl resilver ls --watch'
took=$(($(now) - began))
same=$(store_of storaged2)
[ "$same" = "$store" ] || fail "the new disk is $same instead of $store"
end "a lost disk was replaced and resilvered in $took s"
