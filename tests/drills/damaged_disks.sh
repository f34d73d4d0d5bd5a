#!/bin/sh
# Under load, a disk has bad sectors in its superblock and its checksums. Then a store without checksums returns wrong
# data, and the operator repairs it. Needs qemu-io.
. tests/drills/lib/damage.sh
begin 3
add_disk() { # add_disk PATH [OPTION]: to storaged3
    on storaged3 manual 'ubsctl store prepare /srv/store.img --size 100GiB' "100GiB=64MiB ${2:-}" "/srv/store.img=$1"
    list_disk storaged3 "$1"
}
ubsctl server cordon storaged1 storaged2
for store in $(stores_of storaged3); do ubsctl store cordon "$store"; done
checked=$dir/storaged3/checked.img unchecked=$dir/storaged3/unchecked.img
add_disk "$checked"
on storaged3 systemctl restart storaged
wait_for 60 "the new store" stores_online $((3 * disks + 1))
import_marked single --replicas 1 --stride 1
ubsctl store cordon "$(store_at "$checked")"
ubsctl server uncordon storaged1 storaged2

say "a superblock and the checksums of the only replica are corrupt"
dev stop storaged3
garble "$checked" "$(superblock_field "$checked" 176 8)" $(($(superblock_field "$checked" 184 4) * 4096))
garble "$checked" 0 4096
add_disk "$unchecked" --no-checksums
dev start storaged3
wait_for 60 "the stores" stores_online $((3 * disks + 2))
warns_of() { ubsctl doctor --cluster-only | grep "$1"; }
wait_for 60 "the warning about the disk" warns_of 'damaged blocks of metadata'
grep 'found damaged metadata' "$dir/storaged3.log"
check_content single
all_are_guessed() { ubsctl volume guesses single | grep '^0  *4194304 '; }
wait_for 120 "the guesses" all_are_guessed
warns_of guessed || fail "the doctor does not mention the guesses"
revision=$(ubsctl volume guesses single 2>&1 | grep -o -- '--clear [0-9]*')
manual 'ubsctl volume guesses data --clear 3' "data --clear 3=single $revision"
! warns_of guessed || fail "the guesses were not cleared"

say "replicas differ"
import_marked db --stride 3
ubsctl snapshot create db@tue
dev stop storaged3
corrupt_marked db "$unchecked"
dev start storaged3
wait_for 60 "the stores" stores_online $((3 * disks + 2))
wait_until_healthy db
manual_exits 1 'ubsctl snapshot compare data@tue' data=db > "$work/compared"
grep "$(store_at "$unchecked") differs from" "$work/compared" || fail "the comparison does not name the store"
ubsctl volume delete single --now --yes
manual_when_ready 'ubsctl server can-stop s2' s2=storaged3
dev stop storaged3
ubsctl snapshot export db@tue --to "$work/tue.ubs"
ubsctl snapshot import --from "$work/tue.ubs" --to "$work/tue.img"
dd if="$work/tue.img" of="$work/block" bs=4k skip=256 count=1 status=none
write_block db 1M "$work/block"
dev start storaged3
ubsctl snapshot rm db@tue
wait_until_healthy db
ubsctl snapshot create db@repaired
ubsctl snapshot compare db@repaired
check_content db
end "bad sectors were reported, guesses were cleared, and a differing replica was repaired"
