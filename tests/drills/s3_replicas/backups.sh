#!/usr/bin/env bash
# The key of a volume's backups is changed, a block of the volume becomes unreadable, and a restore is killed.
. tests/drills/lib/damage.sh
create_cluster 1 1 320MiB
use_key() { # use_key NAME
    use_bucket
    echo "key_file = \"$work/$1.key\"" >> "$dir/buckets/site.toml"
}
for key in old new; do ubsctl backup new-key "$work/$key.key"; done
import_marked data --replicas 1 --stride 1
create='ubsctl backup create data --bucket site'
check_backup() { ubsctl backup export "$1" --bucket site --to - | cmp - "$work/data.img"; }

say "the key is changed"
use_key old
manual "$create"
first=$(volume_field data id)@$(ubsctl backup ls data --bucket site -o json | field point)
use_key new
manual_exits 3 "$create"
manual "$create --allow-key-change"
check_backup data
! check_backup "$first" || fail "the new key opens the old backup"
use_key old
check_backup "$first"
use_key new

say "a block is corrupt on the only replica"
complete=$(ubsctl backup show data --bucket site -o json | field point)
locate data
dev stop "$server"
corrupt_marked data "$disk"
dev start "$server"
wait_for 60 "the stores" stores_online "$disks"
manual_exits 1 "$create --full"
manual_exits 1 "$create --full" '--full=--full --skip-unreadable'
ubsctl backup ls data --bucket site | grep incomplete
manual_exits 1 'ubsctl backup verify data --bucket site'
manual 'ubsctl backup export data --bucket site --to data.img' "data.img=$work/earlier.img" "export data=export data@$complete"
dd if="$work/earlier.img" of="$work/block" bs=4k skip=256 count=1 status=none
write_block data 1M "$work/block"
manual "$create"
check_backup data

say "a restore is killed while its server hangs, and is repeated"
ubsctl volume delete data --with-snapshots --now --yes
kill -STOP "$(pid_of "$server")"
(exec_ubsctl backup restore data --bucket site) &
background=$!
wait_for 60 "the restore to begin" ubsctl volume show restoring-data
kill -9 $background
wait $background || [ $? = 137 ]
background=''
kill -CONT "$(pid_of "$server")"
manual 'ubsctl backup restore data --bucket site'
check_content data
[ "$(ubsctl volume ls -o name) $(ubsctl host ls -o name)" = 'data dev' ] || fail "the killed restore has left something"
echo "backups survived a change of key, an unreadable block and a killed restore" | tee "$work/summary"
