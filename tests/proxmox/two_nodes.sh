#!/bin/sh
# Two Proxmox nodes, dev and clientd2, use one storage with the role csi.
. tests/proxmox/common.sh

is_online() { ubsctl host ls | grep '^clientd2 .* online'; }

say "qemu-server sets PVE_MIGRATED_FROM before it activates the disks"
sed -n '/^sub vm_start_nolock/,/::activate_volumes/p' "$PVE_MODULES/PVE/QemuServer.pm" | grep -F 'ENV{PVE_MIGRATED_FROM} =' ||
    fail "the plugin cannot recognize a live migration with this qemu-server"

create_cluster 1 3 320MiB
new_machine clientd2 clientd 9020
if is_secure; then
    new_token 'ubsctl token storage --for node4' storage=client node4=clientd2
    on clientd2 use_token 'ubsctl join ubs1...'
fi
join_as_hypervisor
dev start clientd2
wait_for 60 "the second host" is_online
configure_node dev clientd
configure_node clientd2 clientd2

say "disks"
same "the capacity" $(($(ubsctl pool ls -o json | field sizeBytes) / 2)) "$(pve dev storage_info | field total)"
disk=$(pve dev vdisk_alloc fast 100 raw - 32768)
volume=fast.vm-100-disk-0
same "the sector size" 512 "$(volume_field $volume sectorSize)"
efi=$(pve dev vdisk_alloc fast 100 raw - 528)
same "the size of an EFI disk" 4194304 "$(pve dev volume_size_info "$efi")"
efi=$(pve dev rename_volume "$efi" 102)
same "the reassigned disk" fast:vm-102-disk-0 "$(pve dev vdisk_list fast 102 | field volid)"
refused '63 bytes' dev vdisk_alloc fast 100 raw "vm-100-$(printf %060d 0)" 4096
pve dev activate_volumes "[$disk]"
writes 1 dev "$disk"
pve dev volume_resize "$disk" 67108864 0
same "the new size" 67108864 "$(pve dev volume_size_info "$disk")"

say "snapshots, and a rollback of an active disk"
pve dev volume_snapshot "$disk" __first__
writes 2 dev "$disk"
for node in dev clientd2; do pve $node activate_volumes "[$disk]" __first__; done
for node in dev clientd2; do reads 1 $node "$disk" __first__; done
pve dev volume_snapshot_rollback "$disk" __first__
pve dev volume_snapshot_delete "$disk" __first__
wait_for 60 "the deletion of both snapshots" is_empty snapshot
pve dev activate_volumes "[$disk]"
reads 1 dev "$disk"

say "a running guest keeps its disk"
stdbuf -oL qemu-io -f raw -c 'read 0 512' -c 'sleep 600000' "$(pve dev path "$disk")" > "$work/guest" &
background=$!
wait_for 60 "the guest" grep '^read' "$work/guest"
refused 'still in use on dev' clientd2 activate_volumes "[$disk]"
same "the desired host" dev "$(volume_field $volume desiredOn)"

say "a live migration is refused while the guest uses the page cache"
mkdir -p "$etc/nodes/dev/qemu-server"
echo "scsi0: $disk,cache=writeback,size=64M" > "$etc/nodes/dev/qemu-server/100.conf"
pve dev activate_volumes "[$disk]"
migrated_from=dev
refused 'scsi0 has cache=writeback' clientd2 activate_volumes "[$disk]"
pve clientd2 deactivate_volumes "[$disk]"
same "the desired host" dev "$(volume_field $volume desiredOn)"
same "the migration" null "$(volume_field $volume migration)"

say "live migration"
echo "scsi0: $disk,size=64M" > "$etc/nodes/dev/qemu-server/100.conf"
pve clientd2 activate_volumes "[$disk]"
migrated_from=''
reads 1 clientd2 "$disk"
kill "$background"
background=''
wait_for 60 "the export to accept another writer" writes 3 dev "$disk"
reads 3 clientd2 "$disk"
pve dev deactivate_volumes "[$disk]"
same "the migration" null "$(volume_field $volume migration)"
writes 4 clientd2 "$disk"

say "HA starts the guest after its node has died"
dev kill clientd2
died=$(now)
pve dev activate_volumes "[$disk]"
seconds=$(($(now) - died))
[ $seconds -le 20 ] || fail "the HA start took $seconds s"
reads 4 dev "$disk"
rm -r "$dir/clientd2/run"
dev start clientd2
wait_for 60 "the second host" is_online

say "a template and its linked clone"
template=$(pve dev vdisk_create_base "$disk" 2> "$work/warnings") || fail "$(cat "$work/warnings")"
same "the warnings" '' "$(cat "$work/warnings")"
clone=$(pve dev vdisk_clone "$template" 101)
same "the clone" fast:base-100-disk-0/vm-101-disk-0 "$(pve dev vdisk_list fast 101 | field volid)"
pve dev activate_volumes "[$clone]"
reads 4 dev "$clone"
writes 5 dev "$clone"
pve clientd2 activate_volumes "[$clone]"
reads 5 clientd2 "$clone"
for node in dev clientd2; do pve $node activate_volumes "[$template]"; done
for node in dev clientd2; do reads 4 $node "$template"; done
refused 'linked clones' dev vdisk_free "$template"

say "active disks are deleted"
for image in "$efi" "$clone" "$template"; do pve dev vdisk_free "$image"; done
for kind in volume snapshot; do wait_for 120 "the deletion of every $kind" is_empty $kind; done

dev kill metad1
same "the activity without metad" 0 "$(pve dev storage_info | field active)"
echo "two nodes read the data that they had written; the HA start took $seconds s"
