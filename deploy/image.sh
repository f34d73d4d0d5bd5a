#!/usr/bin/env bash
# Builds deploy/kubernetes/Containerfile with buildah into an OCI archive. deploy/packaging.sh describes PROFILE= and PROGRAMS=.
#   deploy/image.sh [ARCHIVE [NAME:TAG]]    [default: target/ublkstor-image.tar, with the name that the chart expects]
# BASE= replaces the base image, for example with oci-archive:FILE. An image for another architecture needs qemu-user-static.
set -euo pipefail
archive=${1:+$(realpath -m "$1")}
cd "$(dirname "$0")/.."
tests/ci/deps.sh buildah python3
. deploy/packaging.sh
archive=${archive:-$target/ublkstor-image.tar}
name=${2:-$(sed -n 's/^  repository: //p' deploy/helm/ublkstor/values.yaml):$image_tag}
programs=(metad storaged clientd ubsctl ubs-rescue ubs-csi-controller ubs-csi-node ubs-enroll)
strip="strip"
if [ "$processor" != "$(uname -m)" ]; then
    tests/ci/deps.sh "binutils-${processor/_/-}-linux-gnu"
    strip=$processor-linux-gnu-strip
fi

work=$(mktemp -d "${TMPDIR:-/var/tmp}/ublkstor-image.XXXXXX")
# The build has its own storage, and needs neither overlayfs nor a container runtime, so it also works in a container.
builder() { buildah --root "$work/storage" --runroot "$work/run" --storage-driver vfs "$@"; }
clean_up() {
    # Without root, the files of the images belong to subordinate user IDs.
    if [ "$(id -u)" = 0 ]; then rm -rf --one-file-system "$work"; else builder unshare rm -rf "$work"; fi
}
trap clean_up EXIT
trap 'exit 130' INT TERM

prepare_context() (
    local program
    umask 022
    mkdir -p "$work"/context/{programs,licences}
    for program in "${programs[@]}"; do
        # The symbols stay, so that a backtrace names functions.
        "$strip" --strip-debug -o "$work/context/programs/$program" "$PROGRAMS/$program"
    done
    chmod 755 "$work"/context/programs/*
    install -m 644 deploy/udev/59-ublkstor-vm.rules "$work/context"
    install -m 644 LICENSE LICENSE-APACHE LICENSE-MIT "$work/context/licences"
    deploy/licence_notices.py "$processor" > "$work/context/licences/third-party-notices.txt"
)
prepare_context

options=(--file deploy/kubernetes/Containerfile --arch "$architecture" --build-arg "VERSION=$UBS_VERSION")
if [ -n "${BASE:-}" ]; then
    base=$(builder pull --quiet --arch "$architecture" "$BASE")
    found=$(builder inspect --type image --format '{{.OCIv1.Architecture}}' "$base")
    [ "$found" = "$architecture" ] || die "BASE=$BASE is for $found, but the programs are for $architecture; name another base"
    options+=(--build-arg "BASE=$base" --pull-never)
fi
builder build --isolation "${BUILDAH_ISOLATION:-chroot}" "${options[@]}" --iidfile "$work/id" "$work/context"

compression=()
[ "$PROFILE" != dev ] || compression=(--compression-format gzip --compression-level 1)
builder push --quiet "${compression[@]}" "$(cat "$work/id")" "oci-archive:$work/image.tar:$name"
install -D -m 644 "$work/image.tar" "$archive"
echo "image: $name is in $archive"
