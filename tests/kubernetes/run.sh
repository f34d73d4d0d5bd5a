#!/usr/bin/env bash
# Installs the Helm chart in a real Kubernetes cluster on this machine, and runs scenarios against it.
#   tests/kubernetes/run.sh [SCENARIO...]    all scenarios, or the named ones
#   tests/kubernetes/run.sh --list           the names of all scenarios
# UBS_PROGRAMS: a directory with the programs; otherwise they are built.
# UBS_CSI_SIDECARS: a directory with the real CSI sidecars; otherwise stand-ins are used.
# Exit code 77: this machine cannot run the test. See tests/kubernetes/README.md.
set -euo pipefail
tests=$(dirname "$0")
python3 -c 'import sys; sys.exit(sys.version_info < (3, 11))' ||
    { echo "kubernetes: skipped: the test needs Python 3.11 or later"; exit 77; }
PYTHONPATH=$(realpath "$tests") PYTHONDONTWRITEBYTECODE=1 exec python3 -m cluster "$@"
