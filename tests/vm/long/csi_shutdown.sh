#!/bin/sh
# A node with systemd reboots cleanly while pods use volumes, one of them encrypted. All file systems are unmounted
# before clientd stops. Nothing blocks on clientd, not even mappings that remain open on its devices, and the data is
# intact afterwards. The reboot takes at most one minute (UBS_TEST_REBOOT_SECONDS), or three under emulation.
# vm: debian mem=4G limit=1200 disk=4G,serial=store
# vm: build=metad build=storaged build=clientd build=ubsctl
# vm: build=ubs-csi-controller build=ubs-csi-node build=ubs-csi/play_kubernetes module=dm-crypt module=xts
# vm: file=deploy/systemd/metad.service:/etc/systemd/system/metad.service
# vm: file=deploy/systemd/storaged.service:/etc/systemd/system/storaged.service
# vm: file=deploy/systemd/clientd.service:/etc/systemd/system/clientd.service
# vm: file=deploy/udev/61-ublkstor.rules:/usr/lib/udev/rules.d/61-ublkstor.rules
# vm: file=deploy/systemd/ublkstor.sysusers.conf:/usr/lib/sysusers.d/ublkstor.conf
# vm: file=tests/vm/guest/cluster.sh:/usr/lib/ubs/cluster.sh file=tests/vm/guest/csi.sh:/usr/lib/ubs/csi.sh
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh
. /usr/lib/ubs/csi.sh
show_logs() {
    journalctl --no-pager --lines=80 --output=cat
    tail -n 20 /tmp/controller.log /tmp/node.log
}

say "a node"
systemd-sysusers
cat > /usr/lib/udev/rules.d/70-test-disks.rules << 'END'
SUBSYSTEM=="block", ENV{DEVTYPE}=="disk", ATTRS{serial}=="store*", SYMLINK+="store"
END
udevadm control --reload
udevadm trigger --subsystem-match=block --settle
mkdir -p /etc/ublkstor /var/log/journal /var/lib/kubelet
journalctl --flush # from here on, the journal survives the reboot
cheap_keys /usr/local/sbin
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
echo 'name = "node1"
data_dir = "/var/lib/ublkstor/clientd"
metad = ["127.0.0.1:7700"]
nbd.devices = true' > /etc/ublkstor/clientd.toml
export UBS_METAD=127.0.0.1:7700
systemctl daemon-reload
systemctl enable --now metad
wait_for 300 "a leader" ubsctl cluster status
ubsctl store prepare /dev/store || fail "store prepare"
systemctl enable --now storaged clientd || fail "the daemons"
# The programs of a container see the host's mounts, and the host sees theirs.
wait_for 300 "clientd" test -S /run/ublkstor/clientd/host.sock
controller_up
unshare --mount --propagation unchanged \
    ubs-csi-node --endpoint /run/clientd.sock --host /run/ublkstor/clientd/host.sock >> /tmp/node.log 2>&1 &
export KUBE_NODE=/run/clientd.sock
wait_for 60 "the driver" test -S /run/controller.sock -a -S /run/clientd.sock

say "pods with volumes"
for name in plain encrypted; do
    [ $name = plain ] || export KUBE_KEY=secret-passphrase
    ubsctl volume create $name --size 256MiB --replicas 1 --wait || fail "volume $name"
    volume=$(ubsctl volume show $name -o json | field id)
    kube up "$volume" pod
    head -c 32M /dev/urandom > "$said/file"
    sha256sum < "$said/file" > /var/tmp/$name
    echo "$volume" >> /var/tmp/volumes
done
findmnt --list --output TARGET,SOURCE,FSTYPE | grep kubelet
sync /var/tmp
date +%s > /var/tmp/reboot
reboot_in_order
# vm: cut
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh
. /usr/lib/ubs/csi.sh
show_logs() {
    journalctl --boot=-1 --no-pager --lines=150 --output=short-monotonic
    journalctl --no-pager --lines=40 --output=cat
}
begun=$(($(date +%s) - $(cut -d. -f1 /proc/uptime)))
took=$((begun - $(cat /var/tmp/reboot)))
say "the reboot took $took s"
most=60
[ "$(systemd-detect-virt)" = kvm ] || most=180
[ $took -le "${UBS_TEST_REBOOT_SECONDS:-$most}" ] || fail "the reboot took too long"
# The kernel's clock watchdog also reports timeouts, when an emulated processor is late.
# So do the daemons, when a connection is slow; their retries do not delay the shutdown.
! journalctl --boot=-1 | grep -vE 'kernel: clocksource:| (metad|storaged|clientd)\[[0-9]+\]: ' |
    grep -E 'timed out|Failed unmounting' || fail "the shutdown waited for a timeout"

say "the pods restart"
export UBS_METAD=127.0.0.1:7700 KUBE_NODE=/run/clientd.sock
wait_for 300 "clientd" test -S /run/ublkstor/clientd/host.sock
controller_up
ubs-csi-node --endpoint /run/clientd.sock --host /run/ublkstor/clientd/host.sock >> /tmp/node.log 2>&1 &
wait_for 60 "the driver" test -S /run/controller.sock -a -S /run/clientd.sock
for name in plain encrypted; do
    [ $name = plain ] || export KUBE_KEY=secret-passphrase
    read -r volume
    kube up "$volume" pod
    same "the data of $name" "$(cat /var/tmp/$name)" "$(sha256sum < "$said/file")"
    wait_for 60 "the link of $name" test -b /dev/ublkstor/$name
    chown 999:999 /dev/ublkstor/$name # clientd must be able to detach it all the same
    kube down "$volume" pod
    wait_for 60 "the link of $name to disappear" test ! -L /dev/ublkstor/$name
done < /var/tmp/volumes
