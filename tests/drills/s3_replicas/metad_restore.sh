#!/usr/bin/env bash
# All members of metad are lost under load, and are restored from a backup that has missed a key rotation and a new
# volume. Then they are lost again, together with the key.
. tests/drills/lib/recovery.sh
begin 3
enable_metadata_backups
wait_for 60 "a metadata backup" is_backed_up
manual 'ubsctl meta images --bucket site'
image=$(newest_image)

say "the restore is tested beside the cluster"
machine=metad1 documented 'runuser -u ublkstor -- metad --config /etc/ublkstor/metad.toml --restore ublkstor --drill' \
    "ublkstor --drill=dev --drill=$ip:7799"
eval "exec $line" &
background=$!
manual_when_ready 'ubsctl --metad 127.0.0.1:7799 --identity none volume ls' "127.0.0.1=$ip"
grep '^data ' "$work/waits.out" || fail "the backup lacks the volume"
kill -TERM $background
wait $background
background=''

rotate_key
wait_for 60 "the stores" stores_online $((3 * disks))
import_random new
new=$(volume_field new id)

say "all members are lost"
lose_members metad1 metad2 metad3
load_lives "without metad"
on metad1 install_saved_key
on metad1 restore --image "$image"
start_members metad1 metad2 metad3
load_keeps_device
adopt "$new" new

if is_secure; then
    check_refused "$work/retired.key"
    say "all members and the key are lost"
    load_ends
    wait_for 60 "a metadata backup" is_backed_up
    lose_members metad1 metad2 metad3
    on metad1 restore --image "$(newest_image)" --new-key
    start_members metad1 metad2 metad3
    add_administrator
    for daemon in storaged1 storaged2 storaged3 clientd; do
        dev stop $daemon
        join_again $daemon
        dev start $daemon
    done
    wait_until_healthy data new
    load_begins clean
    check_content new
    check_refused "$work/cluster.key"
fi
manual_when_ready 'ubsctl doctor' 'doctor=doctor --cluster-only'
end "metad was restored from the bucket, and adopted a newer volume"
