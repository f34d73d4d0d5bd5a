#!/usr/bin/env bash
# Builds the programs that are shipped. Packages and images use the profile `dist`, and the benchmarks `release`.
#   deploy/build.sh PROFILE
set -euo pipefail
cd "$(dirname "$0")/.."
exec "${CARGO:-cargo}" build --profile "${1:?usage: deploy/build.sh PROFILE}"
