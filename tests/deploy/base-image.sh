#!/usr/bin/env bash
# Prints a value for BASE= of deploy/image.sh that needs no registry. mmdebstrap builds that image once, from the Debian
# release that the Containerfile names, and the cache directory keeps it. It needs root.
set -euo pipefail
cd "$(dirname "$0")/../.."
suite=$(sed -n 's/^ARG BASE=debian:\([a-z]*\)-slim$/\1/p' deploy/kubernetes/Containerfile)
[ -n "$suite" ] || { echo "base-image: the Containerfile's default base is not debian:SUITE-slim; adapt $0" >&2; exit 1; }
cache=${XDG_CACHE_HOME:-$HOME/.cache}/ublkstor/base-image
archive=$cache/$suite.tar

if [ ! -e "$archive" ]; then
    mkdir -p "$cache"
    work=$(mktemp -d "$cache/build.XXXXXX")
    trap 'rm -rf --one-file-system "$work"' EXIT
    builder() { buildah --root "$work/storage" --runroot "$work/run" --storage-driver vfs "$@"; }
    container=$(builder from scratch)
    root=$(builder mount "$container")
    # mmdebstrap mounts /proc and /dev in the new root. In a mount namespace, an interruption cannot leave them there.
    unshare --mount mmdebstrap --quiet --variant=apt "$suite" "$root" >&2
    rm -rf "$root"/usr/share/{doc,info,locale,man}/*
    builder commit --quiet "$container" "oci-archive:$work/image.tar" > /dev/null
    mv "$work/image.tar" "$archive"
fi
echo "oci-archive:$archive"
