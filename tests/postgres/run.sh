#!/usr/bin/env bash
# Builds the programs, downloads Debian's PostgreSQL, and runs tests/postgres/scenario.sh.
#   tests/postgres/run.sh native   on this machine, on a loop device over NBD; needs root
#   tests/postgres/run.sh vm       on ublk, in a VM with a Debian kernel
# With `restarts` as the second argument, it runs tests/postgres/restarts.sh instead.
# Exit code 77: this machine cannot run it.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/ci/steps.sh
. tests/postgres/prerequisites.sh

native() {
    needs_loop_devices
    unpack_postgres
    "$cargo" build -q --workspace --bin metad --bin storaged --bin clientd --bin ubsctl
    PATH=$(realpath "${CARGO_TARGET_DIR:-target}/debug"):$PATH
    if [ -n "$scenario" ]; then
        unshare --mount "tests/postgres/$scenario.sh" nbd "$postgres/postgres.tar"
        return
    fi
    UBS_S3_RUN="unshare --mount tests/postgres/scenario.sh nbd $postgres/postgres.tar" tests/conform/s3.sh s3s
}

vm() {
    unpack_postgres
    # --bin brings the shared libraries of PostgreSQL into the guest.
    program vmtest run --script "tests/vm/long/postgres${scenario:+-$scenario}.sh" \
        --file "$postgres/postgres.tar:/usr/lib/ubs/postgres.tar" \
        --bin "$postgres"/usr/lib/postgresql/*/bin/{postgres,psql}
}

scenario=${2:-}
[[ $scenario =~ ^(restarts)?$ ]] || { echo "postgres: '$scenario' is not a scenario; use restarts or nothing" >&2; exit 2; }
case ${1:-} in
    native) native ;;
    vm) vm ;;
    *) echo "postgres: '${1:-}' is not a mode; use native or vm" >&2; exit 2 ;;
esac
