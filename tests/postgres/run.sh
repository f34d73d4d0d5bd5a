#!/usr/bin/env bash
# Builds the programs, downloads Debian's PostgreSQL, and runs tests/postgres/scenario.sh.
#   tests/postgres/run.sh native   on this machine, on a loop device over NBD; needs root
#   tests/postgres/run.sh vm       on ublk, in a VM with a Debian kernel
# Exit code 77: this machine cannot run it.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/ci/steps.sh
cache=${XDG_CACHE_HOME:-$HOME/.cache}/ublkstor/postgres

cannot_run() { echo "$*"; exit 77; }

# Sets $postgres to a directory with the unpacked packages, and their archive. Installing them would start a service.
unpack_postgres() {
    local major draft package
    has apt-get || cannot_run "needs apt-get, to download PostgreSQL"
    tests/ci/deps.sh --for postgres
    major=$(apt-cache depends postgresql | sed -n 's/.*Depends: postgresql-\([0-9]*\)$/\1/p') || major=''
    [ -n "$major" ] || { echo "postgres: apt does not know the package postgresql; run apt-get update" >&2; exit 1; }
    postgres=$cache/$major
    [ ! -d "$postgres" ] || return 0
    draft=$postgres.new
    rm -rf "$draft"
    mkdir -p "$draft"
    env -C "$draft" apt-get -q download "postgresql-$major" "postgresql-client-$major"
    for package in "$draft"/*.deb; do dpkg-deb --extract "$package" "$draft"; done
    tar -C "$draft" --exclude=bitcode --exclude=man -cf "$draft/postgres.tar" usr/lib/postgresql usr/share/postgresql
    mv "$draft" "$postgres"
}

native() {
    [ "$(id -u)" = 0 ] || cannot_run "needs root"
    [[ -c /dev/fuse && -c /dev/loop-control ]] || cannot_run "needs /dev/fuse and /dev/loop-control"
    unshare --mount true || cannot_run "needs the permission to mount"
    unpack_postgres
    "$cargo" build -q --workspace --bin metad --bin storaged --bin clientd --bin ubsctl
    PATH=$(realpath "${CARGO_TARGET_DIR:-target}/debug"):$PATH \
        UBS_S3_RUN="unshare --mount tests/postgres/scenario.sh nbd $postgres/postgres.tar" tests/conform/s3.sh s3s
}

vm() {
    unpack_postgres
    # --bin brings the shared libraries of PostgreSQL into the guest.
    program vmtest run --script tests/vm/long/postgres.sh --file "$postgres/postgres.tar:/usr/lib/ubs/postgres.tar" \
        --bin "$postgres"/usr/lib/postgresql/*/bin/{postgres,psql}
}

case ${1:-} in
    native) native ;;
    vm) vm ;;
    *) echo "postgres: '${1:-}' is not a mode; use native or vm" >&2; exit 2 ;;
esac
