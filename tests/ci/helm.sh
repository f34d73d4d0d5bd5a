#!/usr/bin/env bash
# Prints the path of helm. If it is not in PATH, micromamba installs it from conda-forge into the cache directory.
# Exits with 77 if that is impossible, or with 1 in CI.
set -euo pipefail
cache=${XDG_CACHE_HOME:-$HOME/.cache}/ublkstor/helm

unavailable() {
    echo "$1" >&2
    [ -z "${CI:-}" ] || exit 1
    exit 77
}

command -v helm && exit
if [ ! -x "$cache/helm" ]; then
    command -v micromamba > /dev/null || unavailable "helm is not installed; install it, or install micromamba"
    mkdir -p "$cache"
    work=$(mktemp -d "$cache/install.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    micromamba create -y -q -p "$work/env" -c conda-forge kubernetes-helm >&2 ||
        unavailable "cannot install kubernetes-helm from conda-forge"
    mv "$work/env/bin/helm" "$cache/helm"
fi
echo "$cache/helm"
