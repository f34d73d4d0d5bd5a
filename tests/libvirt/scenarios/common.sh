# shellcheck shell=bash
# Starts a secure cluster, two hypervisors, and the guest vm1 with two NBD disks. The guest always runs on $source.
. tests/drills/words.sh
. tests/drills/lib/pair.sh
needs_security
export UBS_CLIENTD__REACTORS=2 LC_ALL=C
disks=1 source=dev target=clientd2 volumes=(vda vdb)
declare -A hypervisors

uri_of() { echo "qemu+unix:///system?socket=$work/$1.host/run/libvirt/libvirt-sock"; }
virsh_on() { timeout 300 virsh -q -c "$(uri_of "$1")" "${@:2}"; }
kill_on() { # kill_on HOST PID_FILE: the file is relative to that hypervisor's /run
    nsenter --pid="/proc/${hypervisors[$1]}/ns/pid_for_children" sh -c "kill -9 $(cat "$work/$1.host/run/$2")"
}
start_hypervisor() {
    local root=$work/$1.host
    mkdir -p "$root/ublkstor"
    new_token 'ubsctl token csi'
    use_token 'ubsctl join ubs1... --name hypervisor-node1 --identity /etc/ublkstor/hypervisor.pem' "node1=$1" "/etc/=$root/"
    unshare --mount --uts --pid --fork --kill-child --mount-proc \
        tests/libvirt/hypervisor.sh "$1" "$root" "$dir/$(daemon_of "$1")" > "$dir/libvirtd-$1.log" 2>&1 &
    hypervisors[$1]=$!
    background+=" $!"
    wait_for 120 "libvirtd on $1" virsh_on "$1" list
    virsh_on "$1" define "$work/vm1.xml"
}
disk_xml() { # disk_xml TARGET EXPORT
    cat << END
<disk type='network' device='disk'>
  <driver name='qemu' type='raw' cache='none' error_policy='report'/>
  <source protocol='nbd' name='$2'><host transport='unix' socket='/run/ublkstor/clientd/nbd.sock'/></source>
  <target dev='$1' bus='virtio'/>
</disk>
END
}
# Without KVM, QEMU 7.2 corrupts the memory of a migrating guest if its size is a multiple of 256 KiB. See QEMU's commit
# "physmem: Fix migration dirty bitmap coherency with TCG memory access". libvirt rounds to MiB, so arguments add 8 KiB.
guest_xml() {
    cat << END
<domain type='qemu' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>
  <name>vm1</name><uuid>$(cat /proc/sys/kernel/random/uuid)</uuid><memory unit='MiB'>160</memory>
  <os>
    <type arch='x86_64' machine='pc'>hvm</type><kernel>$work/vmlinuz</kernel><initrd>$work/initrd</initrd>
    <cmdline>console=ttyS0 quiet no_timer_check mitigations=off</cmdline>
  </os>
  <features><acpi/></features>
  <devices>
    $(disk_xml vda vda)
    $(disk_xml vdb "$(volume_field vdb id)")
    <serial type='file'><source path='$dir/guest.log' append='on'/></serial>
    <memballoon model='none'/><controller type='usb' model='none'/>
  </devices>
  <qemu:commandline>
    <qemu:arg value='-object'/><qemu:arg value='memory-backend-ram,id=unaligned,size=163848k'/>
    <qemu:arg value='-machine'/><qemu:arg value='memory-backend=unaligned'/>
    <qemu:arg value='-m'/><qemu:arg value='163848k'/>
  </qemu:commandline>
</domain>
END
}

guest_reports() { awk '/GUEST OK/ { n++ } END { print n + 0 }' "$dir/guest.log"; }
has_reported() { grep 'GUEST FAILED' "$dir/guest.log" || (($(guest_reports) >= $1)); }
check_guest() { # the guest makes progress, and only its host has the volumes
    local volume
    wait_for 180 "progress of the guest" has_reported $(($(guest_reports) + 2))
    if grep 'GUEST FAILED' "$dir/guest.log"; then
        for volume in "${volumes[@]}"; do compare_replicas "$volume"; done
        fail "the guest has seen an IO error or wrong data, although the replicas are equal"
    fi
    for volume in "${volumes[@]}"; do wait_for 60 "$volume to be only on $source" is_only_on "$source" "$volume"; done
}
check_detached() {
    local volume
    for volume in "${volumes[@]}"; do wait_for 60 "the detach of $volume" volume_has '.hosts == []' "$volume"; done
}
virsh_migrate() { # virsh_migrate MIB_PER_SECOND [OPTION...]
    rm -f "$work/migration.sock"
    virsh_on "$source" migrate --live vm1 "$(uri_of "$target")" --migrateuri "unix://$work/migration.sock" --bandwidth "$@"
}
migrate() { # each switchover begins an epoch
    local volume count
    local -A epochs
    for volume in "${volumes[@]}"; do epochs[$volume]=$(volume_field "$volume" epoch); done
    virsh_migrate 1000 || fail "the migration to $target"
    read -r source target <<< "$target $source"
    check_guest
    for volume in "${volumes[@]}"; do
        count=$(($(volume_field "$volume" epoch) - ${epochs[$volume]}))
        say "$volume moved to $source with $count switchovers"
        ((count >= 1 && count <= 5)) || fail "expected 1 to 5 switchovers"
    done
}
stop_guest() {
    local volume
    check_guest
    virsh_on "$source" destroy vm1
    check_detached
    for volume in "${volumes[@]}"; do compare_replicas "$volume"; done
}

tests/libvirt/guest/build.sh "$work"
create_cluster 1 3 256MiB
add_second_host
for volume in "${volumes[@]}"; do
    ubsctl volume create "$volume" --size 16MiB --sector-size 512 --wait
    manual 'ubsctl security give-to-csi vm1' "vm1=$volume"
done
guest_xml > "$work/vm1.xml"
start_hypervisor "$source"
start_hypervisor "$target"
virsh_on "$source" start vm1 || fail "the start of the guest"
check_guest
