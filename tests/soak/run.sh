#!/usr/bin/env bash
# Builds the programs, and runs tests/soak/scenario.sh with PostgreSQL and MinIO. Needs root.
# SOAK_SECONDS, SOAK_ROUNDS: the soak runs for at least this long, and at least this many rounds [default: 3600 and 8].
# Exit code 77: this machine cannot run it.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/drills/lib/runner.sh
. tests/postgres/prerequisites.sh
export SOAK_SECONDS=${SOAK_SECONDS:-3600} SOAK_ROUNDS=${SOAK_ROUNDS:-8}
for name in SOAK_SECONDS SOAK_ROUNDS; do
    [[ ${!name} =~ ^[1-9][0-9]{0,4}$ ]] || { echo "soak: $name is '${!name}'; use a number from 1 to 99999" >&2; exit 2; }
done
needs_loop_devices
for name in fio jq; do has $name || cannot_run "needs the package $name"; done
has qemu-img || cannot_run "needs the package qemu-utils"
unpack_postgres
UBS_S3_RUN=true tests/conform/s3.sh minio
use_programs metad storaged clientd ubsctl

DRILL_DIR=$(mktemp -d "$(realpath "${TMPDIR:-/var/tmp}")/soak.XXXXXX")
export DRILL_DIR
echo "soak: the logs are in $DRILL_DIR, and stay there after a failure"
UBS_S3_RUN="unshare --mount bash tests/soak/scenario.sh $postgres/postgres.tar" tests/conform/s3.sh minio
rm -rf --one-file-system "$DRILL_DIR"
