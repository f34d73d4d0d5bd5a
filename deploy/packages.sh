#!/usr/bin/env bash
# Builds Debian packages. deploy/packaging.sh describes PROFILE= and PROGRAMS=.
#   deploy/packages.sh [DIRECTORY]    [default: target/packages]
# The man pages and completions are the output of the programs. For another architecture they come from those in
# NATIVE_PROGRAMS=, or else from a build with the profile `dev`.
set -euo pipefail
packages=${1:+$(realpath -m "$1")}
cd "$(dirname "$0")/.."
tests/ci/deps.sh debhelper help2man python3
. deploy/packaging.sh
packages=${packages:-$target/packages}

if [ "$architecture" = "$(dpkg --print-architecture)" ]; then
    NATIVE_PROGRAMS=$PROGRAMS
else
    tests/ci/deps.sh "binutils-${processor/_/-}-linux-gnu" "libc6-$architecture-cross" "libgcc-s1-$architecture-cross"
    NATIVE_PROGRAMS=${NATIVE_PROGRAMS:-$(build_programs dev)}
    NATIVE_PROGRAMS=$(realpath "$NATIVE_PROGRAMS")
fi
export NATIVE_PROGRAMS PACKAGES=$packages VERSION=$package_version

mkdir -p "$packages"
rm -f "$packages"/*.deb
cd deploy
debian/rules clean
dpkg-architecture --host-arch "$architecture" --command debian/rules binary
echo "packages: $package_version is in $packages"
