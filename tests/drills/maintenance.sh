#!/bin/sh
# Planned work under load: a server reboots, a store grows, and a disk is added. Then a store's file is deleted while it
# is open, and the store is evacuated and removed.
. tests/drills/words.sh
begin 3 --stride 3 --min-in-sync 2

say "storaged2 reboots"
manual_when_ready 'ubsctl server can-stop s2' s2=storaged2
manual 'ubsctl server maintenance s2 --for 1h && ssh s2 reboot' 'reboot=systemctl stop storaged' s2=storaged2
manual_exits 3 'ubsctl server maintenance s3 --for 8h' s3=storaged3
load_lives "during the reboot"
dev start storaged2
manual 'ubsctl server maintenance s2 --end' s2=storaged2
wait_until_healthy data
manual_when_ready 'ubsctl server can-stop s2' s2=storaged3

say "a store grows"
store=$(replica_on storaged1)
disk=$(disk_of "$store")
manual 'fallocate -l 300GiB /srv/store.img' 300GiB=768MiB "/srv/store.img=$disk"
manual 'ubsctl store grow store-4' "store-4=$store"
has_grown() { [ "$(ubsctl store show "$store" -o json | field sizeBytes)" -gt $((640 << 20)) ]; }
wait_for 60 "the new size" has_grown

say "a disk is added, with the identity of its server"
new=$dir/storaged1/new.img
on storaged1 manual 'ubsctl store prepare /srv/store.img --size 100GiB' 100GiB=320MiB "/srv/store.img=$new"
on storaged1 manual 'ubsctl store show /dev/sdb' "/dev/sdb=$new"
list_disk storaged1 "$new"
documented 'checksum_cache_bytes = "2GiB"' 2GiB=64MiB
echo "$line" >> "$dir/storaged1.toml"
on storaged1 manual 'systemctl restart storaged'
wait_for 60 "the new store" stores_online $((3 * disks + 1))
has_larger_cache() { [ "$(metric storaged1 'ubs_store_bytes.*kind="checksum_cache"')" -gt $((64 << 20)) ]; }
wait_for 60 "the larger checksum cache" has_larger_cache
load_lives "with the new disk"
wait_until_healthy data

say "the file of $store is deleted"
rm "$disk"
has_warning() { ubsctl doctor --cluster-only | grep 'its file was deleted'; }
wait_for 60 "the doctor's warning" has_warning
manual 'ubsctl store evacuate STORE --wait' "STORE=$store"
unlist_disk storaged1 "$disk"
on storaged1 manual 'systemctl restart storaged'
manual_when_ready 'ubsctl store rm STORE' "STORE=$store"
wait_for 60 "the other stores" stores_online $((3 * disks))
load_lives "without $store"
wait_until_healthy data

say "a rebalance moves volumes off the only server that could take them"
manual 'ubsctl server cordon' 'cordon=cordon storaged2 storaged3'
for n in 1 2 3 4 5 6; do ubsctl volume create small$n --size 48MiB --replicas 1 --stride 1 --wait; done
manual 'ubsctl server uncordon s3' 's3=storaged2 storaged3'
manual 'ubsctl rebalance --dry-run'
manual 'ubsctl rebalance' 'rebalance=rebalance --wait'
for n in 1 2 3 4 5 6; do volume_field small$n server; done | grep -v storaged1 || fail "no volume has moved"
end "a server rebooted, and stores were grown, added, removed and rebalanced"
