#!/bin/sh
# A node with systemd reboots without a drain while clientd runs in a pod. Three hosts on this node cover the ways in
# which such a pod stops:
#   kubelet   kubelet's graceful shutdown stops it while logind delays the reboot, with a file system still mounted.
#   scope     systemd stops its scope together with that of an application, which still has something to write.
#   leftover  It runs until systemd signals the remaining processes, when the storage is no longer reachable.
# The reboot does not hang, and the data is intact afterwards. During an update of the pod, IO waits.
# vm: debian mem=2G limit=600 disk=2G,serial=store
# vm: build=metad build=storaged build=clientd build=ubsctl module=dm-crypt module=xts
# vm: file=deploy/systemd/metad.service:/etc/systemd/system/metad.service
# vm: file=deploy/systemd/storaged.service:/etc/systemd/system/storaged.service
# vm: file=deploy/systemd/ublkstor.sysusers.conf:/usr/lib/sysusers.d/ublkstor.conf
# vm: file=tests/vm/guest/clientd_pods.sh:/usr/lib/ubs/clientd_pods.sh
# shellcheck source=tests/vm/guest/prelude.sh
. /usr/lib/ubs/prelude.sh
# shellcheck source=tests/vm/guest/clientd_pods.sh
. /usr/lib/ubs/clientd_pods.sh

say "a node"
systemd-sysusers
echo 'SUBSYSTEM=="block", ENV{DEVTYPE}=="disk", ATTRS{serial}=="store*", SYMLINK+="store"' > /usr/lib/udev/rules.d/70-test-disks.rules
udevadm control --reload
udevadm trigger --subsystem-match=block --settle
mkdir -p /etc/ublkstor /var/log/journal /etc/systemd/logind.conf.d
journalctl --flush # from here on, the journal survives the reboot
printf '[Login]\nInhibitDelayMaxSec=120\n' > /etc/systemd/logind.conf.d/kubelet.conf
echo 'node_id = 1
listen = "127.0.0.1:7700"
[[member]]
id = 1
address = "127.0.0.1:7700"' > /etc/ublkstor/metad.toml
echo 'name = "node1"
data_dir = "/var/lib/ublkstor/storaged"
listen = "127.0.0.1:4420"
metad = ["127.0.0.1:7700"]
[[store]]
path = "/dev/store"' > /etc/ublkstor/storaged.toml
systemctl restart systemd-logind
systemctl enable --now metad
wait_for 300 "a leader" ubsctl cluster status
ubsctl store prepare /dev/store || fail "store prepare"
systemctl enable --now storaged || fail "storaged"

say "three hosts with a volume each"
modprobe nbd
load_block_driver
for host in $hosts; do
    echo "name = '$host'
data_dir = '/var/lib/ublkstor/$host'
runtime_dir = '/run/ublkstor/$host'
metad = ['127.0.0.1:7700']
nbd.devices = true" > "/etc/ublkstor/$host.toml"
    mkdir -p "/var/lib/ublkstor/$host" "/run/ublkstor/$host"
    # One of them uses the other driver.
    [ "$host" != kubelet ] || echo 'ublk.enabled = false' >> "/etc/ublkstor/$host.toml"
    start_clientd "$host"
done
head -c 32 /dev/urandom > /var/tmp/key
head -c 256K /dev/urandom > /var/tmp/data
for host in $hosts; do
    wait_for 120 "the volume $host" ubsctl volume create "$host" --size 32MiB --replicas 1 --if-not-exists --wait
    open_volume "$host"
    mkfs.ext4 -q -b 4096 "/dev/mapper/$host"
    mount -o _netdev "/dev/mapper/$host" "/mnt/$host"
done

say "IO waits during an update of the pod"
for host in $hosts; do
    stop_clientd "$host"
    dd if=/var/tmp/data of="/mnt/$host/synced" bs=256K conv=fsync status=none &
    writer=$!
    start_clientd "$host"
    wait $writer || fail "the write on $host failed"
done

say "a reboot"
for host in scope leftover; do
    # The application takes a moment to stop, and then writes a file.
    # shellcheck disable=SC2016
    start_container $host sh -c 'cd "/mnt/$1"; trap "sleep 2; cp /var/tmp/data last; exit" TERM
        touch "/run/application-$1"; sleep 600 & wait' - $host > /dev/null 2>&1
    wait_for 60 "the application on $host" test -e /run/application-$host
done
systemd-inhibit --what=shutdown --mode=delay sh -c 'touch /run/inhibited; exec sleep 600' &
inhibitor=$!
wait_for 60 "the inhibitor lock" test -e /run/inhibited
is_shutdown_announced() {
    [ "$(busctl get-property org.freedesktop.login1 /org/freedesktop/login1 org.freedesktop.login1.Manager PreparingForShutdown)" = "b true" ]
}
(
    wait_for 120 "logind to announce the shutdown" is_shutdown_announced
    cp /var/tmp/data /mnt/kubelet/last
    stop_clientd kubelet
    kill $inhibitor
) &
date +%s > /var/tmp/reboot
sync
reboot_in_order
# vm: cut
# shellcheck source=tests/vm/guest/prelude.sh
. /usr/lib/ubs/prelude.sh
# shellcheck source=tests/vm/guest/clientd_pods.sh
. /usr/lib/ubs/clientd_pods.sh
begun=$(($(date +%s) - $(cut -d. -f1 /proc/uptime)))
took=$((begun - $(cat /var/tmp/reboot)))
say "the reboot took $took s"
grep -H 'shutting down' /var/tmp/clientd-*.log || fail "no clientd has noticed the shutdown"
[ $took -le "${UBS_TEST_REBOOT_SECONDS:-180}" ] || fail "the reboot took too long"
! journalctl --boot=-1 _PID=1 | grep -E 'timed out|Failed unmounting' || fail "the shutdown waited for a timeout"

say "the data is intact"
modprobe nbd
load_block_driver
for host in $hosts; do
    mkdir -p "/run/ublkstor/$host"
    start_clientd "$host"
done
for host in $hosts; do
    open_volume "$host"
    mount "/dev/mapper/$host" "/mnt/$host"
    cmp /var/tmp/data "/mnt/$host/synced" || fail "$host has lost synced data"
    [ "$host" = leftover ] || cmp /var/tmp/data "/mnt/$host/last" || fail "$host has lost the last write of its application"
    umount "/mnt/$host"
    cryptsetup close "$host"
done
