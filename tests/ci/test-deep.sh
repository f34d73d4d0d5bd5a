#!/usr/bin/env bash
# Runs the deep tests and records their results. See --help and docs/internals/ci.md.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/ci/selection.sh
[ "$*" != --ci ] || set -- --ci "${ci_parts[@]}"
exec python3 -u tests/ci/deep_runner.py "$@"
