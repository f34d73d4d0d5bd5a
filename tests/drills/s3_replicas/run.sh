#!/usr/bin/env bash
# Tests the procedures of docs/operating/s3-replicas.md with real processes and MinIO on loopback.
#   tests/drills/s3_replicas/run.sh [DRILL...]      [default: all scripts in this directory]
# UBS_PROGRAMS: use the programs in this directory, instead of building them.
# DRILL_OUTAGE_S: the duration of the outage in `bucket_outage` [default: 20].
# DRILL_SKIP: a drill to leave out when none is named.
# UBS_OLD_UBSCTL: the ubsctl of release 0.2, for `prune_by_0.2` [default: built by tests/upgrade/build.sh].
set -uo pipefail
cd "$(dirname "$0")/../../.." || exit
. tests/ci/steps.sh
here=tests/drills/s3_replicas
mapfile -t all < <(basename -s .sh $here/*.sh | grep -vxE 'run|common')
mapfile -t default < <(printf '%s\n' "${all[@]}" | grep -vxF -- "${DRILL_SKIP:-}")
[ $# -gt 0 ] || set -- "${default[@]}"
for drill; do
    printf '%s\n' "${all[@]}" | grep -qxF -- "$drill" || { echo "drills: there is no drill $drill; use one of: ${all[*]}" >&2; exit 2; }
done

if [ -z "${UBS_PROGRAMS:-}" ]; then
    "$cargo" build -q --workspace --bin metad --bin storaged --bin clientd --bin ubsctl || exit
fi
PATH=$(realpath "${UBS_PROGRAMS:-${CARGO_TARGET_DIR:-target}/debug}"):$PATH
for drill; do step "$drill" env UBS_S3_RUN="bash $here/$drill.sh" tests/conform/s3.sh minio; done
report || exit
[ ${#skipped[@]} = 0 ] || { echo "${skipped[0]#*: }"; exit 77; }
