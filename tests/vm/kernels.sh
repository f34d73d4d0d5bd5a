#!/usr/bin/env bash
# Runs a command that boots a VM once for each supported kernel, or only for the one in UBS_VM_SUITE.
#   tests/vm/kernels.sh COMMAND...
set -uo pipefail
failed=()
for kernel in ${UBS_VM_SUITE:-6.1 6.12 newest}; do
    printf '\n== kernel: %s\n' "$kernel"
    UBS_VM_SUITE=$kernel "$@" || failed+=("$kernel")
done
[ ${#failed[@]} = 0 ] || { echo "FAILED with UBS_VM_SUITE set to: ${failed[*]}"; exit 1; }
