#!/usr/bin/env bash
# Builds the programs that are shipped. `make build`, the packages and the benchmarks all use this one build.
#   deploy/build.sh PROFILE
set -euo pipefail
cd "$(dirname "$0")/.."
programs=(metad storaged clientd ubsctl ubs-rescue ubs-bench ubs-verify ubs-csi-controller ubs-csi-node ubs-enroll)
exec "${CARGO:-cargo}" build --workspace --profile "${1:?usage: deploy/build.sh PROFILE}" "${programs[@]/#/--bin=}"
