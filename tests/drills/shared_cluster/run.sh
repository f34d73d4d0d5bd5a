#!/usr/bin/env bash
# Tests pools, limits and local reads with real processes. Some scripts measure rates, so they run one at a time.
#   tests/drills/shared_cluster/run.sh [DRILL...]      [default: all scripts in this directory]
# DRILL_VOLUMES: the number of volumes in `pools` [default: 200] and in `many_repairs` [default: 300].
# DRILL_SECONDS: the length of a measurement [default: 30].
set -uo pipefail
cd "$(dirname "$0")/../../.." || exit
. tests/drills/lib/runner.sh
select_drills tests/drills/shared_cluster "$@"
use_programs metad storaged clientd ubsctl ubs-rescue
run_drill() { bash "tests/drills/shared_cluster/$1.sh"; }
DRILL_JOBS=${DRILL_JOBS:-1} run_drills run_drill
