#!/usr/bin/env bash
# Checks that `cargo test -p NAME` and `cargo build` reuse the build of the workspace. It compiles nothing.
set -euo pipefail
export LC_ALL=C
cd "$(dirname "$0")/../.."
# The packages that are expensive to compile again. Some of the others repeat an HTTP library or a code generator.
packages=(backup control-node control-state metad nvmf storaged store ubs-sim ubsctl volume xtask)

features() { "${CARGO:-cargo}" tree --locked --prefix none --format '{p}: {f}' "$@" | sed 's/ (\*)$//' | sort -u; }
workspace=$(features --workspace)
code=0
for selection in --edges=no-dev "${packages[@]/#/--package=}"; do
    selected=$(features "$selection")
    while read -r line; do
        echo "shared-build: cargo tree $selection has $line"
        grep -F -- "${line%%:*}:" <<< "$workspace" | sed 's/^/    the workspace has /'
        code=1
    done < <(comm -23 <(echo "$selected") <(echo "$workspace"))
done
[ $code = 0 ] || { echo "shared-build: FAILED; enable the missing features in workspace-features/Cargo.toml"; exit 1; }
echo "shared-build: ok"
