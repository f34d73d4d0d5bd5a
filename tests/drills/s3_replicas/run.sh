#!/usr/bin/env bash
# Tests the procedures that need a bucket, with real processes and MinIO on loopback.
#   tests/drills/s3_replicas/run.sh [DRILL...]      [default: all scripts in this directory]
# DRILL_OUTAGE_S: the duration of the outage in `bucket_outage` [default: 20].
# UBS_OLD_UBSCTL: the ubsctl of release 0.2, for `prune_by_0.2` [default: built by tests/upgrade/build.sh].
set -uo pipefail
cd "$(dirname "$0")/../../.." || exit
. tests/drills/lib/runner.sh
select_drills tests/drills/s3_replicas "$@"
UBS_S3_RUN=true tests/conform/s3.sh minio || exit # installs MinIO before several drills need it
use_programs metad storaged clientd ubsctl ubs-verify
run_drill() { UBS_S3_RUN="bash tests/drills/s3_replicas/$1.sh" tests/conform/s3.sh minio; }
run_drills run_drill switchover
