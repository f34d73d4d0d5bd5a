#!/usr/bin/env bash
# Tests tests/lib.sh under bash, sh and, if it is installed, BusyBox.
# shellcheck disable=SC2016 # The shell under test expands the scripts.
set -euo pipefail
cd "$(dirname "$0")/.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export work

# check CODE PATTERN SCRIPT: the pattern must match the script's standard error, with commas for line breaks.
check() {
    local code=0 errors
    errors=$(timeout 60 "${shell[@]}" -euc ". tests/lib.sh; $3" 2>&1 > /dev/null) || code=$?
    [[ $code = "$1" && ${errors//$'\n'/,} =~ ^$2$ ]] && return
    echo "FAILED: ${shell[*]}: $3: exit code $code, and: $errors" >&2
    exit 1
}

shells=(bash sh)
! command -v busybox > /dev/null || shells+=('busybox sh')
for name in "${shells[@]}"; do
    read -ra shell <<< "$name"
    check 1 'log,FAILED: a b' 'show_logs() { echo log; }; fail a b'
    check 1 '.*,FAILED: a' 'show_logs() { echo "$unset_name"; }; fail a'
    check 1 "FAILED: y: expected '1', got '2'" 'same x 1 1; same y 1 2'
    check 0 '(waited.*,)?3' 'n=0; third() { n=$((n + 1)); [ $n = 3 ]; }; wait_for 50 x third; echo $n >&2'
    check 1 'why,FAILED: timed out after [1-9][0-9]* s waiting for x' 'no() { echo why; false; }; wait_for 1 x no'
    check 1 '(p,){19}FAILED: timed out.*' 'wait_clock=pauses; wait_pause() { echo p >&2; }; wait_for 2 x false'
    check 1 'FAILED: inside,trap' 'trap "echo trap >&2" EXIT; wait_for 50 x fail inside'
    check 1 '.*not a number of seconds' 'wait_for x test 1'
    check 1 '.*the command is missing' 'wait_for 1 false'
    check 0 'x y,7' 'for key in a b; do echo "{\"a\": \"x y\", \"b\":7}" | field $key; done >&2'
    check 1 '.*did not print the addresses of metad' 'export_metad true'
done
echo "lib-test: ok"
