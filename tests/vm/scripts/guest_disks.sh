#!/bin/sh
# Tests the block device of a virtual machine on two hosts. udev ignores the guest's partitions and LVM, each host reads
# what the other has written, and a process that has the device open keeps it across a pending detach and a restart.
# vm: cluster alone limit=900 tool=udevadm tool=lvm tool=sfdisk tool=dd tool=losetup tool=mountpoint
# vm: file=deploy/udev/59-ublkstor-vm.rules:/usr/lib/udev/rules.d/59-ublkstor-vm.rules
# vm: file=deploy/udev/61-ublkstor.rules:/usr/lib/udev/rules.d/61-ublkstor.rules
# shellcheck disable=SC2154 # cluster.sh sets dir, dev and second
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

# Stand-ins with the conditions under which systemd probes a device, and LVM activates a volume group.
cat > /usr/lib/udev/rules.d/60-test-probe.rules << 'END'
ACTION!="remove", KERNEL=="ublkb*|nbd*|loop*", ENV{UDEV_DISABLE_PERSISTENT_STORAGE_RULES_FLAG}!="1", IMPORT{builtin}="blkid"
END
cat > /usr/lib/udev/rules.d/69-test-lvm.rules << 'END'
ENV{DM_UDEV_DISABLE_OTHER_RULES_FLAG}!="1", ENV{ID_FS_TYPE}=="LVM2_member", ENV{TEST_ACTIVATED}="1"
END
has_property() { udevadm info --query=property "$1" | grep -q "^$2"; }
is_ignored() {
    wait_for 60 "udev to handle $1p1" has_property "$1p1" UBLKSTOR_VM=1
    ! has_property "$1p1" TEST_ACTIVATED || fail "LVM would activate $1p1"
    ! has_property "$1p1" ID_FS_UUID || fail "udev has probed $1p1"
}
# loop_over DEVICE: does what kubelet does with a raw block claim, and prints the loop device.
loop_over() {
    touch "/tmp/raw block"
    mount --bind "$1" "/tmp/raw block"
    losetup --find --show --partscan "/tmp/raw block"
}
remove_loop() {
    udevadm settle
    losetup --detach "$1"
    wait_for 20 "the loop device to close its volume" umount "/tmp/raw block"
}
# passes FROM TO: writes a block to one device, and reads it from the other.
passes() {
    head -c 4096 /dev/urandom > /tmp/written
    dd if=/tmp/written of="$1" bs=4k seek=8192 oflag=direct conv=notrunc,nocreat status=none || fail "write to $1"
    dd if="$2" of=/tmp/read bs=4k skip=8192 count=1 iflag=direct status=none || fail "read from $2"
    cmp /tmp/written /tmp/read || fail "$2 lacks the write to $1"
}
restart_target() {
    kill -9 "$second"
    wait "$second" || true
    second_host target
}
shows() { ubsctl volume show vm -o json | grep -q "$1"; }
target_is_online() { ubsctl host ls | grep target | grep -q online; }

new_cluster --metads 1
# Both hosts share this machine's udev.
mkdir -p /run/ublkstor "$dir/clientd/run/udev" "$dir/target/run"
ln -sfn "$dir/clientd/run" /run/ublkstor/clientd
ln -s "$dir/clientd/run/udev" "$dir/target/run/udev"
second_host target
ubsctl volume create vm --size 64MiB --sector-size 512 --wait
attach vm dev
echo ',16M,8e' | sfdisk -q "$dev"
wait_for 20 "the partition" test -b "${dev}p1"
lvm vgcreate -q --config 'devices/obtain_device_list_from_udev=0' guest "${dev}p1"
ubsctl volume detach vm --wait
ln -sf "$(command -v udevadm)" /tmp/systemd-udevd
/tmp/systemd-udevd --daemon

say "without --vm, LVM is activated"
attach vm dev
wait_for 60 "the activation" has_property "${dev}p1" TEST_ACTIVATED
modprobe loop
loop=$(loop_over "$dev")
wait_for 60 "the activation on the loop device" has_property "${loop}p1" TEST_ACTIVATED
remove_loop "$loop"
ubsctl volume detach vm --wait

say "the node probes neither a Kubernetes claim nor its loop device"
claim=pvc-0b9d1a52-7f0e-4c55-9d3a-5e1f0c6b7a88
ubsctl volume rename vm $claim
attach $claim dev
is_ignored "$dev"
loop=$(loop_over "$dev")
is_ignored "$loop"
remove_loop "$loop"
ubsctl volume detach $claim --wait
ubsctl volume rename $claim vm

say "with --vm, neither host probes the disk"
source=$(ubsctl volume attach vm --on dev --vm --wait --timeout 60)
is_ignored "$source"
loop=$(loop_over "$source")
is_ignored "$loop"
remove_loop "$loop"
wait_for 60 "the second host" target_is_online
target=$(ubsctl volume attach vm --on target --migrate --wait --timeout 60)
[ "$source" != "$target" ] || fail "both hosts have the device $source"
is_ignored "$target"
switchovers=$(ubsctl volume show vm -o json | field switchovers)
[ "$switchovers" -le 10 ] || fail "the partition scan took $switchovers switchovers"

say "the target restarts as the holder, and as the standby"
passes "$source" "$target"
passes "$target" "$target"
restart_target
passes "$target" "$source"
restart_target
passes "$source" "$target"
ubsctl volume detach vm --from dev --wait --timeout 60
wait_for 20 "the device of the source to disappear" test ! -e "$source"

say "an open device survives a pending detach and a restart"
sleep 900 3< "$target" &
guest=$!
wait_for 20 "the guest to open its disk" test -b "/proc/$guest/fd/3"
ubsctl volume detach vm
wait_for 60 "the detach to be refused" shows "is in use"
restart_target
passes "$target" "$target"
kill "$guest"
ubsctl volume detach vm --wait --timeout 90
kill "$second"
wait "$second"
cluster_down
