# shellcheck shell=bash
# Checks and downloads what the tests with PostgreSQL need. Source tests/ci/steps.sh first.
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

needs_loop_devices() {
    [ "$(id -u)" = 0 ] || cannot_run "needs root"
    [[ -c /dev/fuse && -c /dev/loop-control ]] || cannot_run "needs /dev/fuse and /dev/loop-control"
    unshare --mount true || cannot_run "needs the permission to mount"
}
