#!/usr/bin/env bash
# Tests the output of `make dist` for this machine's architecture: the checksums, the versions, the chart and the image.
# packages.sh and rpms.sh test the packages. It needs root.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/lib.sh
helm=$(tests/ci/helm.sh)
artifacts=$(realpath "${CARGO_TARGET_DIR:-target}/artifacts/$(dpkg --print-architecture)")
chart=$(echo "$artifacts"/ublkstor-*.tgz)
image=$(echo "$artifacts"/ublkstor-image_*.tar)
work=$(mktemp -d "${TMPDIR:-/var/tmp}/ublkstor-artifacts.XXXXXX")
trap 'rm -rf --one-file-system "$work"' EXIT
builder() { buildah --root "$work/storage" --runroot "$work/run" --storage-driver vfs "$@"; }

say "checksums"
(cd "$artifacts" && sha256sum --check --quiet SHA256SUMS)
for file in "$artifacts"/*; do
    [[ $file = */SHA256SUMS ]] || grep -qF "  ${file##*/}" "$artifacts/SHA256SUMS" || fail "$file has no checksum"
done

say "one version"
version=$("$helm" show chart "$chart" | sed -n 's/^version: //p')
for package in "$artifacts"/*.deb; do same "$package" "${version/-/\~}" "$(dpkg-deb --field "$package" Version)"; done
for package in "$artifacts"/*.rpm; do same "$package" "${version/-/\~}" "$(rpm -qp --queryformat '%{VERSION}' "$package")"; done
name=$(tar -xOf "$image" index.json | jq -r '.manifests[].annotations["org.opencontainers.image.ref.name"]')
same "the image's tag" "${version/+/_}" "${name##*:}"
if [[ $version = *-* ]]; then
    [[ $name =~ \.g([0-9a-f]{7,}) ]] || fail "the tag of the development build $name names no commit"
    git merge-base --is-ancestor "${BASH_REMATCH[1]}" HEAD || fail "$name names a commit of another branch"
fi
used=$("$helm" template test "$chart" --kube-version 1.34.0 --set 'metad.storage.nodes={a,b,c}' \
    --set 'storaged.nodes.a.stores[0].device=/dev/sdb' |
    sed -n 's/^ *image: \(.*ublkstor.*\)/\1/p' | sort -u)
same "the image that the chart uses" "$name" "$used"

say "notices"
# These are a crate with a licence file, a C library in a crate, and a crate that only names its licence.
for text in 'Mozilla Public License' 'The OpenLDAP Public License' '^From .*heed [0-9]'; do
    grep -q "$text" "$artifacts/third-party-notices.txt" || fail "the notices lack: $text"
done

say "the image"
container=$(builder from --quiet "oci-archive:$image")
root=$(builder mount "$container")
cmp deploy/udev/59-ublkstor-vm.rules "$root/usr/share/ublkstor/udev/59-ublkstor-vm.rules"
cmp "$artifacts/third-party-notices.txt" "$root/usr/share/doc/ublkstor/third-party-notices.txt"
for program in metad storaged clientd ubsctl ubs-rescue ubs-csi-controller ubs-csi-node ubs-enroll; do
    [[ $(chroot "$root" "$program" --version) = *" ${version%+*}"* ]] || fail "$program does not have the version ${version%+*}"
done
for program in blkid cryptsetup mkfs.ext4 mkfs.xfs modprobe mount; do
    chroot "$root" sh -c "command -v $program" > /dev/null || fail "the image lacks $program"
done
tests/deploy/volume-in-root.sh "$root"
echo "artifacts: ok"
