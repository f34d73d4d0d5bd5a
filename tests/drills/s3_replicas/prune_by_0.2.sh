#!/usr/bin/env bash
# The drill `prune`, with the ubsctl of release 0.2, which knows nothing of S3 replicas.
set -eu
PRUNER=${UBS_OLD_UBSCTL:-$(tests/upgrade/build.sh 0.2)/ubsctl}
export PRUNER
exec bash tests/drills/s3_replicas/prune.sh
