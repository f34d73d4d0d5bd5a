#!/usr/bin/env bash
# Tests the output of `make packages` with lintian. Then it tests installation, upgrade, refused removal, removal and
# purge in a separate Debian root that is not booted; package-root.sh describes DEBIAN=.
# Exit code 77: the user is not root, or mmdebstrap is missing.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/lib.sh
packages=("${CARGO_TARGET_DIR:-target}"/packages/ublkstor-{metad,storage,client,tools,rescue}_*.deb)
# These depend on a hypervisor, so they are unpacked instead of installed.
plugins=("${CARGO_TARGET_DIR:-target}"/packages/ublkstor-{libvirt,proxmox}_*.deb)
[ "$(id -u)" = 0 ] || { echo "needs root"; exit 77; }
[ -n "${DEBIAN:-}" ] || command -v mmdebstrap > /dev/null || { echo "mmdebstrap is not installed"; exit 77; }

if command -v lintian > /dev/null; then
    lintian --allow-root --fail-on error,warning "${packages[@]}" "${plugins[@]}"
else
    echo "packages: lintian is not installed; skipping its checks"
fi

. tests/deploy/package-root.sh
install -D -t "$root/packages" "${packages[@]}"

echo "== plugins"
for package in "${plugins[@]}"; do dpkg-deb --extract "$package" "$root/plugins"; done
there plugins/usr/share/perl5/PVE/Storage/Custom/UblkstorPlugin.pm
[ -x "$root/plugins/etc/libvirt/hooks/qemu.d/ublkstor" ] || fail "libvirt cannot run the hook"

echo "== installed"
forget
inside sh -c 'apt-get -q -y install --no-install-recommends /packages/*.deb'
there usr/lib/{udev/rules.d/{59-ublkstor-vm,61-ublkstor}.rules,{modules-load,modprobe}.d/ublkstor.conf} usr/share/ublkstor/{prometheus/ublkstor.rules.yml,grafana/ublkstor.json} \
    usr/share/{bash-completion/completions/ubsctl,zsh/vendor-completions/_ubsctl,fish/vendor_completions.d/ubsctl.fish} \
    usr/share/man/man1/{ubsctl,ubsctl-serve,ubsctl-volume-create,ubs-bench,ubs-verify-compare}.1.gz usr/share/man/man8/ubs-rescue{,-map,-store-device}.8.gz
there usr/share/doc/ublkstor-tools/{README.md,CHANGELOG.md,docs/install.md}
there usr/share/doc/ublkstor-{metad,storage,client,tools,rescue}/third-party-notices.txt.gz
for daemon in $daemons; do
    there "usr/lib/systemd/system/$daemon.service" "usr/share/man/man8/$daemon.8.gz"
    inside $daemon --config /etc/ublkstor/$daemon.toml --check-config
    [ "$(inside systemctl is-enabled $daemon)" = disabled ] || fail "$daemon was enabled"
done
inside metad --config /etc/ublkstor/metad.toml --print-config | grep -x 'allow_plaintext_network = false' ||
    fail "the example configuration of metad allows plaintext"
there usr/lib/systemd/system/{ubs-api.service,ubs-backups.service,ubs-backup@.service,ubs-backup@.timer} etc/ssl/certs/ca-certificates.crt
for unit in $tool_units; do
    [ "$(inside systemctl is-enabled "$unit")" = disabled ] || fail "$unit was enabled"
done
inside ubsctl version > /dev/null || fail "ubsctl does not run"
inside ubs-rescue --version > /dev/null || fail "ubs-rescue does not run"
[ "$(inside dpkg --search /usr/bin/ubs-rescue)" = "ublkstor-rescue: /usr/bin/ubs-rescue" ] || fail "ubs-rescue is in another package"
inside getent passwd ublkstor > /dev/null || fail "metad has no user"
asked daemon-reload || fail "systemd was not reloaded"
! asked start || fail "something was started"

echo "== upgraded"
inside systemctl enable $daemons ubs-backups ubs-api
for daemon in $daemons; do
    mkdir -p "$root/var/lib/ublkstor/$daemon"
    echo kept > "$root/var/lib/ublkstor/$daemon/data"
    echo "# mine" >> "$root/etc/ublkstor/$daemon.toml"
done
# A modprobe for a kernel without ublk. It comes first in the search path.
rm -f "$root/usr/sbin/modprobe"
cat > "$root/usr/sbin/modprobe" << 'END'
#!/bin/sh
echo "$2" >> /modprobe.log
[ "$2" = nbd ]
END
chmod +x "$root/usr/sbin/modprobe"
forget
said=$(inside sh -c 'dpkg -i /packages/*.deb')
for module in ublk_drv nbd; do grep -qx $module "$root/modprobe.log" || fail "$module was not requested"; done
for daemon in $daemons $tool_units; do
    grep -q "systemctl restart $daemon" <<< "$said" || fail "the upgrade did not tell the operator to restart $daemon: $said"
done
! asked 'stop\|restart\|try-restart' || fail "an upgrade stopped a daemon: $(cat "$root/systemctl.log")"

echo "== removed"
mkdir -p "$root/run/ublkstor/clientd/udev" "$root/sys/block/ublkb0"
echo UBLKSTOR_NAME=data > "$root/run/ublkstor/clientd/udev/ublkb0"
if said=$(inside dpkg --remove ublkstor-client 2>&1); then fail "clientd was removed while a volume was attached"; fi
grep -q "ubsctl volume detach data" <<< "$said" || fail "the refusal does not give the remedy: $said"
there usr/bin/clientd
rmdir "$root/sys/block/ublkb0"
forget
inside sh -c 'dpkg --remove ublkstor-metad ublkstor-storage ublkstor-client ublkstor-tools ublkstor-rescue'
for daemon in $daemons; do
    asked "stop $daemon.service" || fail "$daemon still runs after its removal"
    gone usr/bin/$daemon
    grep -qx '# mine' "$root/etc/ublkstor/$daemon.toml" || fail "the configuration of $daemon was not kept"
done
gone usr/bin/ubs-rescue
for unit in $tool_units; do
    asked "stop $unit.service" || fail "$unit still runs without its program"
done
asked 'stop ubs-backup@\*.timer' || fail "the backup timers were not stopped"

echo "== purged"
cp deploy/etc/ubsctl.toml "$root/etc/ublkstor"
inside sh -c 'dpkg --purge ublkstor-metad ublkstor-storage ublkstor-client ublkstor-tools ublkstor-rescue'
for daemon in $daemons; do
    gone etc/ublkstor/$daemon.toml etc/systemd/system/multi-user.target.wants/$daemon.service
    grep -qx kept "$root/var/lib/ublkstor/$daemon/data" || fail "the data of $daemon was not kept"
done
gone etc/ublkstor/ubsctl.toml etc/systemd/system/multi-user.target.wants/{ubs-backups,ubs-api}.service
echo "packages: installation, upgrade, removal and purge work, and keep the data"
