#!/bin/sh
# Two Proxmox clusters have a storage `fast` and a guest 100 on one ublkstor cluster, whose trash is enabled.
. tests/proxmox/common.sh

disks_of() { pve dev vdisk_list fast "$1" | sed -n 's/.*"volid" : "fast:\([^"]*\)".*/\1/p' | paste -s -d' ' -; }

replicas=1
create_cluster 1 1 256MiB
join_as_hypervisor
for etc in "$work/a" "$work/b"; do configure_node dev clientd; done

say "the first cluster has a stopped guest from before the labels, and a new disk"
etc=$work/a
as_hypervisor env ubsctl volume create fast.vm-100-disk-0 --size 4MiB --replicas 1 --wait
mkdir -p "$etc/nodes/dev/qemu-server"
echo 'scsi0: fast:vm-100-disk-0,size=4M' > "$etc/nodes/dev/qemu-server/100.conf"
same "the activity" 1 "$(pve dev storage_info | field active)"
pve dev vdisk_alloc fast 100 raw - 4096

say "the second cluster creates and destroys its guest"
etc=$work/b
same "the disks before" '' "$(disks_of 100)"
same "the new disk" fast:vm-100-disk-2 "$(pve dev vdisk_alloc fast 100 raw - 4096)"
same "the disks after" vm-100-disk-2 "$(disks_of 100)"
for disk in 0 1; do refused 'another Proxmox cluster' dev vdisk_free fast:vm-100-disk-$disk; done
refused 'another Proxmox cluster' dev activate_volumes '[fast:vm-100-disk-0]'
pve dev vdisk_free fast:vm-100-disk-2
etc=$work/a
same "the disks of the first cluster" 'vm-100-disk-0 vm-100-disk-1' "$(disks_of 100)"

say "a released disk belongs to the cluster that uses it next"
manual 'ubsctl volume label fast.vm-100-disk-0 pve-cluster='
etc=$work/b
pve dev activate_volumes '[fast:vm-100-disk-0]'
etc=$work/a
same "the disks of the first cluster" vm-100-disk-1 "$(disks_of 100)"

say "a fleecing image bypasses the trash"
ubsctl cluster limits --keep-deleted 1d
for disk in "$(pve dev vdisk_alloc fast 100 raw vm-100-fleece-0 4096)" fast:vm-100-disk-1; do pve dev vdisk_free "$disk"; done
same "the trash" fast.vm-100-disk-1 "$(ubsctl volume ls --deleted -o json | grep -o 'fast\.vm-[a-z0-9-]*' | sort -u)"
echo "neither cluster saw, used or deleted a disk of the other"
