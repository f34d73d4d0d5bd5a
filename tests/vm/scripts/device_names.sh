#!/bin/sh
# Devices keep their names across a reboot, in whatever order the volumes are attached: both /dev/ublkbN and the links
# that udev creates from clientd's records. Two volumes are mounted by each kind of name. After a power cut, every mount
# point has the same volume again. clientd has two reactors, which must agree on the numbers.
# vm: build=metad build=storaged build=clientd build=ubsctl mem=3G limit=600 disk=4G,serial=cluster alone tool=udevadm
# vm: file=tests/vm/guest/cluster.sh:/usr/lib/ubs/cluster.sh file=deploy/udev/61-ublkstor.rules:/usr/lib/udev/rules.d/61-ublkstor.rules
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

start_udev() {
    ln -sf "$(command -v udevadm)" /tmp/systemd-udevd
    /tmp/systemd-udevd --daemon
    # The directory that the udev rules read.
    mkdir -p /run/ublkstor
    ln -sfn $dir/clientd/run /run/ublkstor/clientd
}
shows() { [ "$(readlink -f "$1")" = "$2" ]; }

mkfs.ext4 -q -F /dev/disk/by-serial/cluster
mount_cluster
start_udev
cluster_up --metads 1
sed -i '1i reactors = 2' $dir/clientd.toml
ubsctl dev stop --dir $dir clientd > /dev/null
ubsctl dev start --dir $dir clientd > /dev/null
for v in a b; do ubsctl volume create $v --size 64MiB --wait; done
# Attach the volume with the higher ID first. Otherwise the device numbers could match by chance.
for v in $(for v in a b; do echo "$(ubsctl volume show $v -o json | field id) $v"; done | sort -r | cut -d' ' -f2); do
    attach $v dev
    wait_for 20 "/dev/ublkstor/$v" shows /dev/ublkstor/$v $dev
    shows /dev/disk/by-id/ublkstor-$(ubsctl volume show $v -o json | field id) $dev || fail "no link by id"
    mkfs.ext4 -q -F -L of_$v /dev/ublkstor/$v
    wait_for 20 "the label of $v" shows /dev/disk/by-label/of_$v $dev
    mkdir -p /mnt/$v
    mount /dev/ublkstor/$v /mnt/$v
    echo $v > /mnt/$v/whose
    echo "$v $dev" >> /mnt/cluster/attached
done

grep 'assigned to a reactor' $dir/clientd.log | grep -q 'reactor=1' || fail "no volume is on the second reactor"

say "a new clientd takes over the devices of both reactors"
ubsctl dev kill --dir $dir clientd > /dev/null
ubsctl dev start --dir $dir clientd > /dev/null
for v in a b; do
    dd if=/dev/ublkstor/$v of=/dev/null bs=4k count=1 iflag=direct 2> /dev/null || fail "read $v after the restart"
done

say "detaching a volume removes its link"
ubsctl volume create c --size 64MiB --wait
attach c dev
wait_for 20 "/dev/ublkstor/c" shows /dev/ublkstor/c $dev
ubsctl volume detach c --wait
gone() { [ ! -e /dev/ublkstor/c ] && [ ! -L /dev/ublkstor/c ]; }
wait_for 20 "/dev/ublkstor/c to disappear" gone
sync
cut_the_power
# vm: cut
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh
start_udev() {
    ln -sf "$(command -v udevadm)" /tmp/systemd-udevd
    /tmp/systemd-udevd --daemon
    mkdir -p /run/ublkstor
    ln -sfn $dir/clientd/run /run/ublkstor/clientd
}
shows() { [ "$(readlink -f "$1")" = "$2" ]; }

mount_cluster
rm -rf $dir/clientd/run # a reboot empties it
start_udev
cluster_up
while read -r v was; do
    wait_for 90 "/dev/ublkstor/$v" shows /dev/ublkstor/$v $was
    mkdir -p /mnt/$v
    mount /dev/ublkstor/$v /mnt/$v
    same "what is mounted on /mnt/$v" $v "$(cat /mnt/$v/whose)"
    umount /mnt/$v
done < /mnt/cluster/attached
