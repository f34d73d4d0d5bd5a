#!/usr/bin/env bash
# The quick check after an edit: format, layers, and the unit tests of the crates that have changed.
#   tests/ci/check.sh                      the uncommitted changes, or the last commit if there are none
#   tests/ci/check.sh BASE                 the changes since that commit
#   tests/ci/check.sh --crates-of FILE...  only prints the crates to which the files belong
# With TEST=TEXT, it only runs the unit tests of those crates whose names contain TEXT.
set -uo pipefail
cd "$(dirname "$0")/../.." || exit
. tests/ci/steps.sh

refuse() { echo "check: $*" >&2; exit 2; }
changed_files() { { git diff -z --name-only --no-renames "$1" -- ':!tests/ci/deep-results.txt' && git ls-files -z --others --exclude-standard; } | tr '\0' '\n'; }
# Reads file names, and prints the folder of each crate that contains one.
crate_folders() {
    local path
    while read -r path; do
        while [[ $path == */* ]]; do
            path=${path%/*}
            if [ -f "$path/Cargo.toml" ]; then echo "$path" && break; fi
        done
    done | sort -u
}
crate_name() { awk -F'"' '/^name = / { print $2; exit }' "$1/Cargo.toml"; }

cargo_test() {
    if has cargo-nextest; then
        "$cargo" nextest run --no-fail-fast --no-tests=warn --status-level=slow "$@" -- ${TEST:+"$TEST"}
    else
        "$cargo" test -q --no-fail-fast "$@" -- ${TEST:+"$TEST"}
    fi
}

if [ "${1:-}" = --crates-of ]; then
    for folder in $(printf '%s\n' "${@:2}" | crate_folders); do crate_name "$folder"; done | sort
    exit
fi
[ -e .git ] || refuse "$PWD is not a Git clone, so its changes are unknown; clone the repository"
base=${*:-HEAD}
commit=$(git rev-parse --quiet --verify --end-of-options "$base^{commit}") ||
    refuse "'$base' is not a commit of this clone; set BASE to one, or run \`git fetch --unshallow\` in a shallow clone"
files=$(changed_files "$commit") || exit
# In a clone of depth 1, the last commit contains all files.
[ -n "$files$*" ] || files=$(git show -z --first-parent --name-only --no-renames --format= HEAD | tr '\0' '\n') || exit
libraries=() programs=() integration=()
for folder in $(crate_folders <<< "$files"); do
    if grep -q "^$folder/tests/" <<< "$files"; then integration+=("$folder/tests"); fi
    [ ! -f "$folder/src/lib.rs" ] || libraries+=("$(crate_name "$folder")")
    [ ! -f "$folder/src/main.rs" ] || programs+=("$(crate_name "$folder")")
    for file in "$folder"/src/bin/*.rs; do [ ! -f "$file" ] || programs+=("$(basename "$file" .rs)"); done
done

if [ -z "${TEST:-}" ]; then
    step fmt "$cargo" fmt --all --check
    step layers program xtask layers
else
    skip "fmt and layers" "TEST=$TEST selects only tests"
fi
[ ${#libraries[@]} = 0 ] || step "libraries: ${libraries[*]}" cargo_test --lib "${libraries[@]/#/--package=}"
[ ${#programs[@]} = 0 ] || step "programs: ${programs[*]}" cargo_test --workspace "${programs[@]/#/--bin=}"
[ -n "${libraries[*]}${programs[*]}" ] || skip tests "no crate has changed"
[ ${#integration[@]} = 0 ] || skip "integration tests" "${integration[*]} changed; run \`make verify\`"
shared=$(grep -E '^(Cargo\.(toml|lock)$|\.cargo/|capnp/schema/)' <<< "$files")
[ -z "$shared" ] || skip "dependent crates" "${shared//$'\n'/ } changed; run \`make verify\`"
report || exit
[ -z "${TEST:-}" ] || [ "$tests_passed" -gt 0 ] || refuse "no unit test of the changed crates has '$TEST' in its name"
