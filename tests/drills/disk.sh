#!/bin/sh
# A disk fails under load and is replaced by an empty one, on a server that is not a member of metad.
. tests/drills/words.sh
begin 3

say "a disk of storaged2 is lost"
lose_disk storaged2
load_lives "without the disk"

say "the disk is replaced"
began=$(now)
new=$dir/storaged2/new.img
truncate -s 512M "$new"
replace='ubsctl store replace store-3 /dev/disk/by-id/nvme-NEW'
set -- "store-3=$store" "/dev/disk/by-id/nvme-NEW=$new" "repair.pem=$work/repair.pem"
if is_secure; then
    new_token 'ubsctl token admin --for repair'
    on storaged2 use_token 'ubsctl join ubs1... --identity repair.pem' "$@"
    on storaged2 manual "$replace --identity repair.pem" "$@"
    manual 'ubsctl security revoke repair'
    check_refused "$work/repair.pem"
else
    on storaged2 manual "$replace" "$@"
fi
sed -i "s|$disk|$new|" "$dir/storaged2.toml"
on storaged2 manual 'systemctl restart storaged'
manual 'ubsctl resilver ls --watch'
took=$(($(now) - began))
wait_for 60 "the new disk to be $store" store_is "$store" "$new"
end "a lost disk was replaced and resilvered in $took s"
