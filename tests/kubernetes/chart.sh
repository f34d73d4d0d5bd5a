#!/usr/bin/env bash
# Tests the Helm chart without a cluster, and checks that the manifests that are generated from it are current.
set -euo pipefail
cd "$(dirname "$0")/../.."
HELM=$(tests/ci/helm.sh)
export HELM
deploy/helm/generate.sh --check
"$HELM" lint --quiet --strict --kube-version 1.34.0 deploy/helm/ublkstor --values tests/kubernetes/chart-values.yaml
# The rendered objects get the same checks as the manifests.
rendered=$(mktemp --suffix .yaml)
trap 'rm -f "$rendered"' EXIT
render() {
    "$HELM" template ublkstor deploy/helm/ublkstor --kube-version 1.34.0 -f tests/kubernetes/chart-values.yaml "$@"
}
{
    render --set metad.restore.enabled=true
    render --set metad.rebuild.enabled=true -s templates/inventories.yaml -s templates/metad-recovery.yaml
    # The admission policy is absent during those tasks.
    render -s templates/drain-guard.yaml
} > "$rendered"
tests/kubernetes/manifests.sh "$rendered"
PYTHONPATH=${CARGO_TARGET_DIR:-target}/kubernetes-validate python3 tests/kubernetes/chart.py
python3 tests/interface/helm_values.py
