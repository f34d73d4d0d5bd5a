#!/usr/bin/env bash
# Tests the operator's procedures with real processes on loopback. Each drill uses the commands of the manual, under a
# load that verifies every read.
#   tests/drills/run.sh [DRILL...]      [default: all scripts in this directory]
set -uo pipefail
cd "$(dirname "$0")/../.." || exit
. tests/drills/lib/runner.sh
select_drills tests/drills "$@"
use_programs metad storaged clientd ubsctl ubs-verify ubs-rescue
run_drill() { sh "tests/drills/$1.sh"; }
run_drills run_drill
