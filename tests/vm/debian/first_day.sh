#!/bin/sh
# Tests an operator's first day on Debian with systemd. The commands of the manual build a cluster from the packages,
# which must be secure, and the manual's fstab line mounts a volume after a reboot. The packages are upgraded under load,
# and each daemon is restarted as they instruct. Then they are removed and reinstalled, and the data must remain.
# Two more storage servers run in network namespaces. `tests/deploy/first-day.sh` provides the required files.
# vm: mem=4G limit=1800 disk=64G,serial=sdb disk=64G,serial=sdb2 disk=64G,serial=sdb3
. /usr/lib/ubs/prelude.sh

manual() { # manual COMMAND [OPTIONS]: runs a command, which must appear verbatim in the manual
    grep -qF -- "$1" /usr/lib/ubs/install.md || fail "the manual does not contain the command: $1"
    say "$1"
    bash -c "$1 ${2:-}" || fail "$1"
}
show_logs() { journalctl --no-pager --lines=60 --output=cat --unit=metad --unit='storaged*' --unit=clientd; }

say "two more machines"
cat > /usr/lib/udev/rules.d/70-test-disks.rules << 'END'
SUBSYSTEM=="block", ENV{DEVTYPE}=="disk", ATTRS{serial}=="sdb*", SYMLINK+="$attr{serial}"
END
udevadm control --reload
udevadm trigger --subsystem-match=block --settle
cat > /usr/local/sbin/machines << 'END'
#!/bin/sh -e
ip link add cluster type bridge
ip address add 192.0.2.1/24 dev cluster
ip link set cluster up
for n in 2 3; do
    ip netns add node$n
    ip link add node$n master cluster type veth peer name eth0 netns node$n
    ip link set node$n up
    ip -n node$n address add 192.0.2.$n/24 dev eth0
    ip -n node$n link set eth0 up
    ip -n node$n link set lo up
done
END
chmod +x /usr/local/sbin/machines
cat > /etc/systemd/system/machines.service << 'END'
[Unit]
Wants=network.target
Before=network.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/usr/local/sbin/machines
[Install]
WantedBy=multi-user.target
END
systemctl enable --now machines

echo force-unsafe-io > /etc/dpkg/dpkg.cfg.d/test
cd /packages
manual 'apt install ./ublkstor-{metad,storage,client,tools}_*.deb'
hostname node1
# Three members would overload emulated processors, on which the daemons also start slowly.
manual 'ubsctl init --members 192.0.2.1 --store /dev/sdb' '--timeout 300'
grep -x 'devices = true' /etc/ublkstor/clientd.toml || fail "clientd is not configured for block devices"
for n in 2 3; do
    ubsctl token storage | ip netns exec node$n ubsctl join - --store /dev/sdb$n --name node$n \
        --metad 192.0.2.1:7700 --config /etc/ublkstor$n/ubsctl.toml --data-dir /var/lib/ublkstor$n/storaged
    sed -e "/^\(ExecStart\|.*Directory\)=/s/ublkstor/&$n/" -e "/^\[Service\]/aNetworkNamespacePath=/run/netns/node$n" \
        /usr/lib/systemd/system/storaged.service > /etc/systemd/system/storaged$n.service
    systemctl enable --now storaged$n
done
serving() { [ "$(ubsctl store ls -o json | grep -c '"state": "online"')" = 3 ]; }
wait_for 120 "three stores" serving
# Emulated processors can exceed the timeout of `status` while the daemons start.
answers() { ubsctl status | grep '^security' > /var/tmp/security; }
wait_for 3 "the status of the cluster" answers
grep 'required.*encrypted' /var/tmp/security || fail "the new cluster is not secure"
manual 'ubsctl volume create data --size 100GiB --wait'
manual 'ubsctl volume attach data --on node1 --wait'
manual 'udevadm settle'
manual 'mkfs.ext4 /dev/ublkstor/data'
manual 'mount /dev/ublkstor/data /mnt'
echo first > /mnt/day

say "fstab mounts the volume after a reboot"
umount /mnt
mkdir /srv/data
line=$(grep -m 1 '^/dev/ublkstor/data .* _netdev' /usr/lib/ubs/install.md)
echo "$line" | tee -a /etc/fstab
systemctl daemon-reload
mount /srv/data
head -c 50M /dev/urandom > /srv/data/random
(cd /srv/data && sha256sum day random) > /var/tmp/sums
reboot_in_order
# vm: cut
. /usr/lib/ubs/prelude.sh
show_logs() { journalctl --boot --no-pager --lines=80 --output=cat --unit=metad --unit='storaged*' --unit=clientd --unit=srv-data.mount; }
is_back() { findmnt /srv/data && (cd /srv/data && sha256sum --check --quiet /var/tmp/sums); }

wait_for 600 "the volume to be mounted automatically" findmnt /srv/data
is_back || fail "the data is not there after the reboot"

say "upgrade under load"
truncate -s 32M /srv/data/load
ubs-verify run /srv/data/load --journal /var/tmp/journal --fresh --rate 100 --depth 4 > /var/tmp/verify.out 2>&1 &
verify=$!
before=$(ubsctl --version)
apt install /newer/*.deb > /var/tmp/said || { cat /var/tmp/said; fail "apt did not upgrade the packages"; }
cat /var/tmp/said
for daemon in metad storaged clientd; do
    grep -q "systemctl restart $daemon" /var/tmp/said || fail "the upgrade did not tell the operator to restart $daemon"
    systemctl is-active $daemon > /dev/null || fail "the upgrade stopped $daemon"
done
whole() { ubsctl volume show data -o json | grep -q '"state": "online"'; }
for daemon in metad storaged2 storaged3 storaged clientd; do
    wait_for 120 "a fully replicated volume before the restart of $daemon" whole
    say "restart $daemon"
    systemctl restart $daemon || fail "$daemon did not restart"
done
wait_for 120 "a fully replicated volume after the restarts" whole
kill -INT $verify
wait $verify || { cat /var/tmp/verify.out; fail "the load reported an error"; }
tail -n 3 /var/tmp/verify.out
is_back || fail "the data is not there after the upgrade"

say "remove"
if apt remove -y ublkstor-client > /var/tmp/said 2>&1; then fail "clientd was removed while a volume was mounted"; fi
grep 'ubsctl volume detach data' /var/tmp/said || { cat /var/tmp/said; fail "the refusal does not give the remedy"; }
umount /srv/data
ubsctl volume detach data --wait
apt remove -y ublkstor-client ublkstor-storage ublkstor-metad ublkstor-tools
! command -v metad storaged clientd ubsctl || fail "a program is still there"
for daemon in metad storaged clientd; do [ -d /var/lib/ublkstor/$daemon ] || fail "the data of $daemon is gone"; done

say "install again"
apt install /newer/*.deb
wait_for 60 "metad" ubsctl cluster status
ubsctl volume attach data --on node1 --wait
findmnt /srv/data || mount /srv/data
is_back || fail "the data was not kept"
