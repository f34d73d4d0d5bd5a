#!/bin/sh
# Every daemon is killed while a file system is mounted, and metad loses its data. ubs-rescue mounts the volume from one
# server's disks. Then metad is rebuilt from all disks, and the volume is attached normally.
# vm: cluster build=ubs-rescue limit=1200 file=tests/vm/guest/rescue.sh:/usr/lib/ubs/rescue.sh
# vm: tool=dmsetup module=dm-snapshot
# shellcheck disable=SC2154
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh
. /usr/lib/ubs/rescue.sh

same_files() { checksums "$1" | cmp /tmp/expected - || fail "the files in $1 differ"; }

say "a mounted volume with three replicas"
new_cluster --metads 1
mkdir -p /mnt/files /mnt/rescued
ubsctl volume create data --size 64MiB --replicas 3 --wait || fail "a volume"
uuid=$(ubsctl volume show data -o json | field id)
attach data dev
mkfs.ext4 -q "$dev"
mount "$dev" /mnt/files
cp -r /usr/lib/ubs /etc /mnt/files
head -c 5m /dev/urandom > /mnt/files/random
checksums /mnt/files > /tmp/expected
sync
set -- "$dir"/storaged2/store*.img
exits_with 3 "$1" ubs-rescue map "$uuid" --from "$@" --accept-stale

say "every daemon is killed, and metad loses its data"
for daemon in clientd metad1 storaged1 storaged2 storaged3; do ubsctl dev kill --dir "$dir" $daemon > /dev/null; done
rm -r "${dir:?}/metad1"
mkdir "$dir/metad1"

say "the volume is mounted from one server's disks"
modified=$(stat -c %y "$@")
ubs-rescue ls "$@"
exits_with 3 "--accept-stale" ubs-rescue map "$uuid" --from "$@"
start_device map map "$uuid" --from "$@" --accept-stale
cat /tmp/map.log
refuses "a write" dd if=/dev/zero of="$device" bs=4k count=1 oflag=direct
# The file system was mounted, so its journal must be replayed. These are the steps of docs/operating/rescue.md.
export DM_DISABLE_UDEV=1
modprobe dm-snapshot
modprobe loop
truncate -s 2G /tmp/overlay
overlay=$(losetup --find --show /tmp/overlay)
dmsetup create rescued --table "0 $(blockdev --getsz "$device") snapshot $device $overlay N 8"
mount -o ro /dev/mapper/rescued /mnt/rescued
same_files /mnt/rescued
kill -INT "$server"
wait_for 60 "the explanation" grep -q "is in use" /tmp/map.log
umount /mnt/rescued
dmsetup remove rescued
losetup --detach "$overlay"
device_ends 0
same "the modification times of the stores" "$modified" "$(stat -c %y "$@")"

say "metad is rebuilt"
for one in 1 2 3; do ubs-rescue inventory --config "$dir/storaged$one.toml" > /tmp/server$one.json; done
metad --config "$dir/metad1.toml" --rebuild /tmp/server1.json /tmp/server2.json /tmp/server3.json || fail "the rebuild"
for daemon in metad1 storaged1 storaged2 storaged3 clientd; do ubsctl dev start --dir "$dir" $daemon > /dev/null; done
# clientd fails the old device, because the rebuilt metad knows no attachment.
timeout 120 umount /mnt/files || fail "the old device cannot be unmounted"

say "the volume is attached normally"
has_host() { ubsctl host ls -o name | grep -qx dev; }
wait_for 60 "the host" has_host
attach "$uuid" dev
mount "$dev" /mnt/files
same_files /mnt/files
echo "after the rebuild" > /mnt/files/new
umount /mnt/files
say "$(wc -l < /tmp/expected) files are unchanged"
ubsctl volume detach "$uuid" --wait || fail "detach"
same_replicas "$uuid"
cluster_down
