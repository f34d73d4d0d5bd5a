#!/usr/bin/env bash
# Tests the output of `make packages` in a booted Debian. `tests/vm/debian/first_day.sh` has the steps.
# The upgrade installs the same programs with a higher version. `make upgrade` tests upgrades from real releases.
# DEBIAN=TAR: an existing root file system with systemd-sysv, udev, kmod, e2fsprogs, iproute2, ca-certificates and
# tzdata. By default, mmdebstrap builds one.
# Exit code 77: the user is not root, or mmdebstrap is missing.
set -euo pipefail
cd "$(dirname "$0")/../.."
target=${CARGO_TARGET_DIR:-target}
packages=("$target"/packages/ublkstor-{metad,storage,client,tools}_*.deb)
[ "$(id -u)" = 0 ] || { echo "needs root"; exit 77; }
[ -n "${DEBIAN:-}" ] || command -v mmdebstrap > /dev/null || { echo "mmdebstrap is not installed"; exit 77; }

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
if [ -z "${DEBIAN:-}" ]; then
    DEBIAN=$work/debian.tar
    mmdebstrap --variant=apt --include=systemd-sysv,udev,kmod,e2fsprogs,iproute2,ca-certificates,tzdata bookworm "$DEBIAN"
fi

files=(docs/install.md:/usr/lib/ubs/install.md)
mkdir "$work"/{packages,newer}
# Do not compress the packages: an emulated processor would take minutes to unpack them.
for package in "${packages[@]}"; do
    name=$(basename "$package")
    dpkg-deb --raw-extract "$package" "$work/tree"
    dpkg-deb -Znone --build "$work/tree" "$work/packages/$name" > /dev/null
    sed -i 's/^Version: .*/&+newer/' "$work/tree/DEBIAN/control"
    dpkg-deb -Znone --build "$work/tree" "$work/newer/$name" > /dev/null
    rm -r "$work/tree"
    files+=("$work/packages/$name:/packages/$name" "$work/newer/$name:/newer/$name")
done
"${CARGO:-cargo}" build -q --workspace --bin vmtest
"$target/debug/vmtest" run --debian "$DEBIAN" --file "${files[@]}" --script tests/vm/debian/first_day.sh
