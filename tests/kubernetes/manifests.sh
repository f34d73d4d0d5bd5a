#!/usr/bin/env bash
# Validates the manifests in deploy/kubernetes with the schemas of kubernetes-validate from PyPI. manifests.py checks
# the resources that have no schema (snapshots, changed blocks), and the rules that no schema expresses.
# With arguments, it validates those files instead.
set -euo pipefail
cd "$(dirname "$0")/../.."
tools=${CARGO_TARGET_DIR:-target}/kubernetes-validate
export PYTHONPATH=$tools${PYTHONPATH:+:$PYTHONPATH}
if ! python3 -c 'import kubernetes_validate' 2> /dev/null; then
    python3 -m pip install -q --target "$tools" kubernetes-validate > /dev/null 2>&1 || {
        echo "kubernetes-validate cannot be installed with pip"
        exit 77
    }
fi
[ $# -gt 0 ] || set -- deploy/kubernetes/*.yaml
python3 -m kubernetes_validate --strict --no-warn --quiet "$@"
python3 tests/kubernetes/manifests.py "$@"
