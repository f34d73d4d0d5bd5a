#!/usr/bin/env bash
# Builds all files of a release into target/artifacts/ARCHITECTURE. deploy/packaging.sh describes PROFILE= and PROGRAMS=.
set -euo pipefail
cd "$(dirname "$0")/.."
tests/ci/deps.sh buildah debhelper help2man python3 rpm
helm=$(tests/ci/helm.sh)
. deploy/packaging.sh
artifacts=$target/artifacts/$architecture
rm -rf "$artifacts"

deploy/packages.sh "$artifacts"
deploy/rpm/convert.py "$artifacts"
deploy/image.sh "$artifacts/ublkstor-image_${UBS_VERSION}_$architecture.tar"
"$helm" package deploy/helm/ublkstor --version "$UBS_VERSION" --app-version "$image_tag" --destination "$artifacts"
deploy/licence_notices.py "$processor" > "$artifacts/third-party-notices.txt"

# The checksums come last, so a directory without them is incomplete.
cd "$artifacts"
checksums=$(sha256sum -- *)
echo "$checksums" > SHA256SUMS
echo "dist: $UBS_VERSION is in $artifacts"
