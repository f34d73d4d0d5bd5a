#!/usr/bin/env bash
# Runs `csi-sanity` of kubernetes-csi/csi-test against the driver in a VM. It is not part of this project: build it from
# source, and set UBS_CSI_SANITY to its path.
set -euo pipefail
cd "$(dirname "$0")/../.."
[ -x "${UBS_CSI_SANITY:-}" ] || {
    echo "UBS_CSI_SANITY does not name a csi-sanity program"
    exit 77
}
"${CARGO:-cargo}" build -q --workspace --bin vmtest
"${CARGO_TARGET_DIR:-target}/debug/vmtest" run --script tests/kubernetes/sanity_in_vm.sh --bin "$UBS_CSI_SANITY"
