#!/usr/bin/env bash
# Installs each shipped package alone with `cargo install --git`, and runs a volume with the installed programs outside
# the checkout. A build of the workspace unifies features, and so hides a manifest that lacks one.
# It installs the commit HEAD, without uncommitted changes. Like a user's command, it ignores Cargo.lock.
set -euo pipefail
cd "$(dirname "$0")/../.."
packages=(storaged metad ubsctl clientd ubs-rescue ubs-bench ubs-verify ubs-csi ubs-enroll)
checkout=$PWD
commit=$(git rev-parse HEAD)
build=$(realpath -m "${CARGO_TARGET_DIR:-target}/install")
root=$(mktemp -d "${TMPDIR:-/var/tmp}/ublkstor-install.XXXXXX")
trap 'rm -rf "$root"' EXIT
trap 'exit 130' INT TERM

cd "$root"
for package in "${packages[@]}"; do
    printf '\n== cargo install %s\n' "$package"
    "${CARGO:-cargo}" install --git "file://$checkout" --rev "$commit" "$package" \
        --profile quick --target-dir "$build" --root "$root"
done
"$checkout/tests/install/volume.sh" "$root/bin"
echo "install: ok"
