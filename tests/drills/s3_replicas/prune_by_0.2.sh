#!/usr/bin/env bash
# The drill `prune`, with the ubsctl of release 0.2, which knows nothing of S3 replicas or of security.
set -eu
PRUNER=${UBS_OLD_UBSCTL:-$(tests/upgrade/build.sh 0.2)/ubsctl}
export PRUNER DRILL_PLAIN=1
exec bash tests/drills/s3_replicas/prune.sh
