#!/usr/bin/env bash
# Tests the RPMs of `make dist` with rpmlint, and serves a volume with their programs on the glibc of RHEL 9, which comes
# from conda-forge. Then it tests installation, upgrade and removal in a Debian root; package-root.sh describes DEBIAN=.
# Exit code 77: the user is not root, or micromamba is missing.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/lib.sh
[ "$(id -u)" = 0 ] || { echo "needs root"; exit 77; }
artifacts=$(realpath "${CARGO_TARGET_DIR:-target}/artifacts/$(dpkg --print-architecture)")
glibc=2.34
names=(ublkstor-{metad,storage,client,tools,rescue,libvirt})
packages=()
for name in "${names[@]}"; do packages+=("$artifacts/$name"-[0-9]*.rpm); done

libraries=${XDG_CACHE_HOME:-$HOME/.cache}/ublkstor/glibc-$glibc
if [ ! -d "$libraries" ]; then
    command -v micromamba > /dev/null || { echo "micromamba is missing; it installs glibc $glibc from conda-forge"; exit 77; }
    platform=linux-$(uname -m)
    rm -rf "$libraries.new"
    micromamba create -y -q -p "$libraries.new" -c conda-forge "sysroot_${platform/x86_/}=$glibc" libgcc
    mv "$libraries.new" "$libraries"
fi

say "rpmlint"
rpmlint --config deploy/rpm/rpmlint.toml "${packages[@]}"

. tests/deploy/package-root.sh

say "the programs on glibc $glibc"
unpacked=$root/unpacked
mkdir -p "$unpacked"/{lib,lib64}
for package in "${packages[@]}"; do rpm2archive - < "$package" | tar -xz -C "$unpacked"; done
cp --dereference "$libraries"/*/sysroot/lib64/{ld-linux*,lib{c,m}.so.6} "$libraries/lib/libgcc_s.so.1" "$unpacked/lib64"
cp "$unpacked"/lib64/ld-linux* "$unpacked/lib"
chroot "$unpacked" /lib64/libc.so.6 | grep "release version $glibc" || fail "$libraries does not contain glibc $glibc"
for program in "$unpacked"/usr/bin/*; do chroot "$unpacked" "${program#"$unpacked"}" --version; done
tests/deploy/volume-in-root.sh "$unpacked"

say "the declared glibc"
for package in "${packages[@]}"; do
    [[ $package != *.noarch.rpm ]] || continue
    same "the newest glibc that $package requires" "$glibc" \
        "$(rpm -qp --requires "$package" | sed -n 's/.*(GLIBC_\([0-9.]*\)).*/\1/p' | sort -V | tail -n 1)"
done
mkdir "$root/too-new"
cp "$artifacts"/ublkstor-rescue_*.deb "$root/too-new"
if said=$(GLIBC=2.28 deploy/rpm/convert.py "$root/too-new" 2>&1); then fail "an RPM was built for a glibc that is too old"; fi
[[ $said = *"ubs-rescue needs glibc $glibc"* ]] || fail "the refusal does not name the program and the version: $said"

say "the files of the Debian packages"
# Prints the names of the files without their directories, some of which differ.
file_names() { sed -n 's,.*/\([^/]\),\1,p' | grep -vxE 'copyright|changelog.gz|LICENSE.*' | sed 's/\.txt\.gz$/.txt/' | sort; }
for name in "${names[@]}"; do
    in_debian=$(dpkg-deb --fsys-tarfile "$artifacts/$name"_*.deb | tar -t | grep -v '/$' | file_names)
    in_rpm=$(rpm -qp --queryformat '[%{FILEMODES:perms} %{FILENAMES}\n]' "$artifacts/$name"-[0-9]*.rpm | grep -v ^d | file_names)
    diff <(echo "$in_debian") <(echo "$in_rpm") || fail "the two packages of $name have different files"
done

# The root has the dependencies, but not in rpm's database.
manage() { env -i PATH=/usr/sbin:/usr/bin rpm --root "$root" --dbpath /var/lib/rpm --nodeps "$@"; }
read -ra units <<< "$daemons $tool_units"

say "installed"
forget
manage --install "${packages[@]}"
there usr/share/zsh/site-functions/_ubsctl usr/share/licenses/ublkstor-metad/{LICENSE-MIT,third-party-notices.txt}
[ -x "$root/etc/libvirt/hooks/qemu.d/ublkstor" ] || fail "libvirt cannot run the hook"
for unit in "${units[@]}"; do same "the state of $unit" disabled "$(inside systemctl is-enabled "$unit")"; done
inside getent passwd ublkstor > /dev/null || fail "metad has no user"
asked daemon-reload || fail "systemd was not reloaded"
! asked start || fail "something was started"

say "upgraded"
inside systemctl enable "${units[@]}"
for daemon in $daemons; do
    install -D /dev/null "$root/var/lib/ublkstor/$daemon/data"
    echo "# mine" >> "$root/etc/ublkstor/$daemon.toml"
done
mkdir -p "$root/run/ublkstor/clientd/udev" "$root/sys/block/ublkb0"
echo UBLKSTOR_NAME=data > "$root/run/ublkstor/clientd/udev/ublkb0"
forget
said=$(manage --reinstall "${packages[@]}")
for unit in "${units[@]}"; do
    [[ $said = *"systemctl restart $unit"* ]] || fail "the upgrade did not tell the operator to restart $unit: $said"
    same "the state of $unit" enabled "$(inside systemctl is-enabled "$unit")"
done
! asked 'stop\|restart\|try-restart' || fail "an upgrade stopped a daemon: $(cat "$root/systemctl.log")"
for daemon in $daemons; do
    grep -qx '# mine' "$root/etc/ublkstor/$daemon.toml" || fail "the upgrade replaced the configuration of $daemon"
done

say "removed"
if said=$(manage --erase ublkstor-client 2>&1); then fail "clientd was removed while a volume was attached"; fi
[[ $said = *"ubsctl volume detach data"* ]] || fail "the refusal does not give the remedy: $said"
there usr/bin/clientd
! asked stop || fail "the refused removal stopped clientd"
rmdir "$root/sys/block/ublkb0"
manage --erase "${names[@]}"
for unit in "${units[@]}"; do
    asked "stop $unit.service" || fail "$unit still runs after its removal"
    [ ! -L "$root/etc/systemd/system/multi-user.target.wants/$unit.service" ] || fail "$unit is still enabled"
done
asked 'stop ubs-backup@\*.timer' || fail "the backup timers were not stopped"
for daemon in $daemons; do
    gone "usr/bin/$daemon"
    there "etc/ublkstor/$daemon.toml.rpmsave" "var/lib/ublkstor/$daemon/data"
done
echo "rpms: ok"
