#!/usr/bin/env bash
# Builds the programs of an earlier release, unless they are cached in target/upgrade/COMMIT, and prints that directory.
#   tests/upgrade/build.sh 0.1 | 0.2 | 0.3 | 0.4
set -euo pipefail
cd "$(dirname "$0")/../.."
case $* in
    0.1) commit=1f686ed8b7e77eeb87b01130ac8b75181cf3d249 ;;
    0.2) commit=6d34ba63744c1d0bff4e3e6a449ee831eea59c91 ;;
    0.3) commit=bfe984acc8c1a3ba65b70e5f43c4cd59851ae53e ;;
    0.4) commit=d8635bde30f6bdd3f321c8bc0eb87670757b628a ;;
    *) echo "upgrade: '$*' is not a release; use 0.1, 0.2, 0.3 or 0.4" >&2; exit 2 ;;
esac
programs=(metad storaged ubsctl ubs-bench)
# Since 0.3, clientd runs without ublk, and there is a Helm chart, whose image needs the other programs.
[[ $1 = 0.[12] ]] || programs+=(clientd ubs-rescue ubs-csi-controller ubs-csi-node ubs-enroll)
work=$(realpath -m "${CARGO_TARGET_DIR:-target}/upgrade")
old=$work/$commit
is_cached() {
    local file
    for file in built "${programs[@]}"; do [ -e "$old/$file" ] || return 1; done
}
if ! is_cached; then
    printf '\n== building release %s, commit %s\n' "$1" "${commit:0:7}" >&2
    git cat-file -e "$commit^{commit}" 2> /dev/null ||
        { echo "upgrade: commit $commit is not in this clone; get it with \`git fetch --unshallow\`" >&2; exit 1; }
    rm -rf "$work/source" "$old"
    mkdir -p "$work/source" "$old"
    # The releases share a build directory. With the commit's timestamps, cargo would consider older sources already
    # built.
    git archive "$commit" | tar -x --touch -C "$work/source"
    export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=0 CARGO_PROFILE_DEV_CODEGEN_UNITS=2
    (cd "$work/source" && CARGO_TARGET_DIR=$work/build "${CARGO:-cargo}" build -q --workspace "${programs[@]/#/--bin=}")
    for program in "${programs[@]}"; do cp "$work/build/debug/$program" "$old/"; done
    touch "$old/built"
fi
echo "$old"
