#!/usr/bin/env bash
# Checks that every dependency has a licence from tests/ci/deny.toml, and comes from the default registry.
# If cargo-deny is not in PATH, micromamba installs it from conda-forge into the cache directory.
# Exit code 77: cargo-deny is unavailable.
set -euo pipefail
cd "$(dirname "$0")/../.."
cache=${XDG_CACHE_HOME:-$HOME/.cache}/ublkstor/cargo-deny

unavailable() { echo "$1"; exit 77; }

PATH=$PATH:$cache/bin
if ! command -v cargo-deny > /dev/null; then
    command -v micromamba > /dev/null || unavailable "cargo-deny is missing; run 'cargo install --locked cargo-deny'"
    micromamba create -y -q -p "$cache" -c conda-forge cargo-deny || unavailable "cannot install cargo-deny from conda-forge"
fi
cargo-deny --color never --locked --workspace check --config tests/ci/deny.toml licenses sources
