#!/bin/sh
# All members of metad are lost after a key rotation, without a backup. Volumes are rescued from the disks, and metad is
# rebuilt. Then metad is lost again, together with the key and with the system disk of a server.
. tests/drills/lib/recovery.sh
begin 3
import_random wide --replicas 1 --stride $((3 * disks))
data=$(volume_field data id) wide=$(volume_field wide id)
servers='storaged1 storaged2 storaged3'
rotate_key

lose_metad() {
    wait_until_healthy data
    load_ends
    lose_members metad1 metad2 metad3
    for daemon in clientd $servers; do dev stop "$daemon"; done
}
resume() {
    for daemon in $servers clientd; do dev start "$daemon"; done
    wait_until_healthy "$data" "$wide"
    manual_when_ready 'ubsctl doctor' 'doctor=doctor --cluster-only'
    manual 'ubsctl volume rename data data-old' "data data-old=recovered-$data data"
    check_content "$wide" wide
    wait_for 60 "the host" has_host
    load_begins clean
}
has_host() { ubsctl host ls | grep '^dev .* online'; }

say "metad is lost, and the volumes are rescued"
lose_metad
disks_of() { echo "/dev/sdb /dev/sdc=$dir/$1/*.img"; }
manual 'ubs-rescue ls /dev/sdb /dev/sdc' "$(disks_of storaged1)"
manual 'ubs-rescue export UUID --from /dev/sdb /dev/sdc --to data.img --accept-stale' \
    "UUID=$data" "data.img=$work/data.img" "$(disks_of storaged1)"
ubs-verify check "$work/data.img" --journal "$work/journal" --since clean
rescue='ubs-rescue export UUID --from /dev/sdb /dev/sdc --to /mnt/data.img --accept-stale'
set -- "UUID=$wide" "/mnt/data.img=$work/rescued.img"
for server in storaged1 storaged2; do manual_exits 4 "$rescue --partial" "$@" "$(disks_of $server)"; done
manual_exits 0 "$rescue" "$@" "$(disks_of storaged3)"
cmp "$work/wide.img" "$work/rescued.img"
manual 'ubsctl store fsck PATH' "PATH=$dir/storaged1/store.img --data"

say "metad is rebuilt"
take_inventories storaged1 storaged2 storaged3
on metad1 install_saved_key
on metad1 rebuild_exits 0 --dry-run
on metad1 rebuild_exits 0
start_members metad1 metad2 metad3
resume

if is_secure; then
    check_refused "$work/retired.key"
    say "metad, the key and the data directory of storaged3 are lost"
    lose_metad
    erase storaged3
    dev start storaged3
    wait_for 60 "a new identity" test -s "$dir/storaged3/identity.toml"
    dev stop storaged3
    take_inventories storaged1 storaged2 storaged3
    on metad1 rebuild_exits 1 --new-key
    on metad1 rebuild_exits 0 --new-key --partial
    start_members metad1 metad2 metad3
    add_administrator
    for daemon in $servers clientd; do join_again "$daemon"; done
    resume
    check_refused "$work/cluster.key"
fi
end "volumes were rescued from the disks, and metad was rebuilt"
