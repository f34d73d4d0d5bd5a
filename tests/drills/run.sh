#!/usr/bin/env bash
# Tests the operator's recovery procedures with real processes on loopback. Each drill uses the commands of the manual,
# under a load that verifies every read.
#   tests/drills/run.sh [DRILL...]      [default: all scripts in this directory]
# PROFILE: cargo profile of the programs.
set -uo pipefail
cd "$(dirname "$0")/../.."
. tests/ci/steps.sh
profile=${PROFILE:-dev}
target=${CARGO_TARGET_DIR:-target}
programs=$target/$([ "$profile" = dev ] && echo debug || echo "$profile")
mapfile -t all < <(cd tests/drills && ls -- *.sh | sed 's/\.sh$//' | grep -vxE 'run|words')
[ $# -gt 0 ] || set -- "${all[@]}"
for drill; do
    printf '%s\n' "${all[@]}" | grep -qxF -- "$drill" || { echo "drills: there is no drill $drill; use one of: ${all[*]}" >&2; exit 2; }
done

"$cargo" build -q --profile "$profile" --workspace --bin metad --bin storaged --bin clientd --bin ubsctl --bin ubs-bench \
    --bin ubs-verify || exit
PATH=$(cd "$programs" && pwd):$PATH
work=$(cd "$target" && pwd)/drills
for drill; do
    export DRILL_DIR=$work/$drill
    rm -rf "$DRILL_DIR"
    mkdir -p "$DRILL_DIR"
    step "$drill" sh "tests/drills/$drill.sh"
done
report
code=$?
for drill; do
    [ ! -e "$work/$drill/summary" ] || echo "$drill: $(cat "$work/$drill/summary")"
done
exit $code
