#!/bin/sh
# A guest with disks on two storages is rolled back while its store is nearly full.
. tests/proxmox/common.sh

fill() { # fill BYTE DISK MIB
    pve dev activate_volumes "[$2]"
    qemu-io -f raw -c "write -q -P $1 0 $3M" -c flush "$(pve dev path "$2")"
}
image_holds() { qemu-io -r -f raw -c "read -q -P $1 0 ${mib}M" "$2" || fail "$2 does not hold $1"; } # image_holds BYTE PATH
holds() { # holds BYTE DISK
    pve dev activate_volumes "[$2]"
    image_holds "$1" "$(pve dev path "$2")"
}
dry_run() { as_hypervisor env ubsctl snapshot rollback --dry-run "$@"; }
exits() { # exits CODE COMMAND...
    _expected=$1 _code=0
    shift
    "$@" || _code=$?
    same "the exit code of $*" "$_expected" $_code
}
snapshots() { ubsctl snapshot ls -o name | sort | paste -s -d' ' -; }
snapshots_are() { [ "$(snapshots)" = "$1" ]; }
is_server_lost() { ubsctl server ls | grep -E 'suspect|offline'; }
take_space() { filler=$(pve dev vdisk_alloc fast 200 raw - $(($1 * 1024))) && fill 9 "$filler" "$1"; } # take_space MIB

disks=1 replicas=1 mib=24
create_cluster 1 1 256MiB
join_as_hypervisor
configure_node dev clientd
first=$(pve dev vdisk_alloc fast 100 raw - $((mib * 1024)))
second=$(pve dev vdisk_alloc other 100 raw - $((mib * 1024)))
one=fast.vm-100-disk-0@good two=other.vm-100-disk-0@good
for disk in "$first" "$second"; do
    fill 1 "$disk" $mib
    pve dev volume_snapshot "$disk" good
    fill 2 "$disk" $mib
done
same "the result of a dry run" RollbackCheck "$(dry_run $one $two -o json | field kind)"
exits 2 dry_run $one $one
exits 5 dry_run $one other.vm-100-disk-0@missing

say "each disk fits, but both do not"
spare=$(($(ubsctl pool ls -o json | field sizeBytes) / 1048576 - 4 * mib))
take_space $((spare - mib * 3 / 2))
for snapshot in $one $two; do dry_run "$snapshot"; done
exits 3 dry_run $one $two
for disk in "$first" "$second"; do refused 'not have enough free space together' dev volume_rollback_is_possible "$disk" good; done

say "the space was taken after the question"
refused 'qm unlock' dev volume_snapshot_rollback "$first" good
same "the snapshots" "$one $two" "$(snapshots)"
holds 2 "$first"
pve dev vdisk_free "$filler"
wait_for 120 "the free space" pve dev volume_rollback_is_possible "$first" good

say "the space is taken between the disks"
pve dev volume_snapshot_rollback "$first" good
take_space $((spare - mib * 3 / 2))
refused 'fast.vm-100-disk-0 is already rolled back' dev volume_snapshot_rollback "$second" good
ubsctl volume export "$(sed -n 's/.*previous contents are in //p' "$work/refusal")" --to "$work/saved.img"
image_holds 2 "$work/saved.img"
pve dev vdisk_free "$filler"
wait_for 120 "the free space" dry_run $one $two

say "the repeated rollback needs space only for the second disk"
take_space $((spare - mib * 5 / 2))
exits 3 dry_run $one $two
for step in volume_rollback_is_possible volume_snapshot_rollback; do
    for disk in "$first" "$second"; do pve dev $step "$disk" good 2>> "$work/warnings" || fail "$(cat "$work/warnings")"; done
done
same "the warnings" '' "$(cat "$work/warnings")"
wait_for 60 "the deletion of the saved contents" snapshots_are "$one $two"
for disk in "$first" "$second"; do holds 1 "$disk"; done
pve dev vdisk_free "$filler"
wait_for 120 "the free space" dry_run $one $two

say "a disk that was written after half a rollback is rolled back again"
pve dev volume_snapshot_rollback "$first" good
fill 3 "$first" 1
for disk in "$first" "$second"; do pve dev volume_snapshot_rollback "$disk" good; done
holds 1 "$first"
wait_for 60 "the deletion of the saved contents" snapshots_are "$one $two"

say "the space is unknown, because the only replica is offline"
dev kill storaged1
wait_for 60 "the loss of the server" is_server_lost
exits 1 dry_run $one $two
refused 'no in-sync replica online' dev volume_rollback_is_possible "$first" good
echo "the rollback changed no disk without space for both, and lost nothing when the space was taken"
