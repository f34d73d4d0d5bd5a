# shellcheck shell=sh
# A block device for an NBD export, on a kernel without the ublk and nbd drivers.
#   loop device -> nbdfuse -> qemu-storage-daemon -> clientd
# qemu-storage-daemon reconnects after a restart of clientd, which nbdfuse cannot do. Its own FUSE export is not used,
# because that of QEMU 7.2 corrupts a new ext4.
qemu='' nbdfuse='' device=''

open_device() { # open_device URI: sets $device
    export_name=${1#nbd+unix:///}
    rm -f qemu.pid nbdfuse.pid
    mkdir -p fuse
    qemu-storage-daemon --pidfile qemu.pid --nbd-server addr.type=unix,addr.path=qemu.sock \
        --blockdev "driver=nbd,node-name=disk,server.type=unix,server.path=${1#*socket=},export=${export_name%%\?*},reconnect-delay=${limit_s:?},discard=unmap" \
        --export type=nbd,id=disk,node-name=disk,name=disk,writable=on >> qemu.log 2>&1 &
    qemu=$!
    wait_for "$limit_s" "qemu-storage-daemon" has_started $qemu test -s qemu.pid
    nbdfuse --connections 1 --pidfile nbdfuse.pid fuse/disk 'nbd+unix:///disk?socket=qemu.sock' >> nbdfuse.log 2>&1 &
    nbdfuse=$!
    wait_for "$limit_s" "nbdfuse" has_started $nbdfuse test -s nbdfuse.pid
    device=$(losetup --find --show --sector-size 4096 fuse/disk)
}
close_device() {
    [ -z "$device" ] || losetup --detach "$device"
    device=''
    # The kernel may release the file of a loop device after losetup has exited. nbdfuse exits then.
    [ -z "$nbdfuse" ] || { umount --lazy fuse || kill "$nbdfuse"; wait "$nbdfuse"; }
    nbdfuse=''
    [ -z "$qemu" ] || { kill "$qemu"; wait "$qemu"; }
    qemu=''
}
# Fails all waiting requests, so that the file system can be unmounted in any state of the cluster.
unblock_device() { [ -z "$qemu" ] || kill -KILL "$qemu"; }
