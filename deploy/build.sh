#!/usr/bin/env bash
# Builds the programs that are shipped. `make build`, the packages and the benchmarks all use this one build.
#   deploy/build.sh PROFILE
set -euo pipefail
cd "$(dirname "$0")/.."
exec "${CARGO:-cargo}" build --profile "${1:?usage: deploy/build.sh PROFILE}"
