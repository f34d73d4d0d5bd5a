#!/usr/bin/env bash
# Checks Cargo.lock against the RustSec database: no dependency may be vulnerable, unsound, unmaintained or yanked.
#   tests/ci/advisories.sh [OPTION_OF_CARGO_AUDIT...]    for a local copy of the database: --no-fetch --db DIRECTORY
# If cargo-audit is not in PATH, micromamba installs it from conda-forge into the cache directory.
# Exit code 77: cargo-audit or the database is unavailable.
set -euo pipefail
cd "$(dirname "$0")/../.."
cache=${XDG_CACHE_HOME:-$HOME/.cache}/ublkstor/cargo-audit
# `bitmaps` is unmaintained and unsound. Only libublk depends on it, and avoids the unsound code (docs/internals/ci.md).
accepted=(RUSTSEC-2026-0247 RUSTSEC-2025-0167)
# `chrono` is unmaintained. Only openraft depends on it, to format times for messages.
accepted+=(RUSTSEC-2026-0543)

unavailable() { echo "$1"; exit 77; }

PATH=$PATH:$cache/bin
if ! command -v cargo-audit > /dev/null; then
    command -v micromamba > /dev/null || unavailable "cargo-audit is missing; run 'cargo install --locked cargo-audit'"
    micromamba create -y -q -p "$cache" -c conda-forge cargo-audit || unavailable "cannot install cargo-audit from conda-forge"
fi

code=0
output=$(cargo-audit audit --color never --deny warnings "${accepted[@]/#/--ignore=}" "$@" 2>&1) || code=$?
echo "$output"
[[ $output != *"couldn't fetch advisory database"* ]] || unavailable "cannot download the RustSec database; check the network"
[ $code = 0 ] || exit 1
[[ $output == *Loaded\ [1-9]* ]] || { echo "advisories: the database is empty; download it again"; exit 1; }
echo "advisories: ok"
