#!/usr/bin/env bash
# Builds Debian packages into target/packages. PROFILE= and CARGO_TARGET_DIR= are passed to cargo.
set -euo pipefail
cd "$(dirname "$0")/.."
tests/ci/deps.sh --for build debhelper help2man

# The commit that last changed deploy/debian/changelog has that file's version. The Nth commit after it has VERSION+N.gCOMMIT.
version=$(dpkg-parsechangelog --file deploy/debian/changelog --show-field Version)
# Debian marks a prerelease with a tilde (0.5.0~dev), and Cargo with a hyphen (0.5.0-dev).
grep -qx "version = \"${version/\~/-}\"" Cargo.toml || { echo "packages: deploy/debian/changelog has version $version, but Cargo.toml has a different one" >&2; exit 2; }
if [ -e .git ] && released=$(git log -1 --format=%H -- deploy/debian/changelog) && [ -n "$released" ]; then
    later=$(git rev-list --count "$released..HEAD")
    [ "$later" = 0 ] || version+="+$later.g$(git rev-parse --short=7 HEAD)"
fi

deploy/build.sh "${PROFILE:-dist}"
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-target}")
export CARGO_TARGET_DIR
packages=$CARGO_TARGET_DIR/packages
mkdir -p "$packages"
rm -f "$packages"/*.deb
cd deploy
debian/rules clean
PACKAGES=$packages VERSION=$version debian/rules binary
echo "packages: $version is in $packages"
