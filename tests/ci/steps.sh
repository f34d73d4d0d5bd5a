# shellcheck shell=bash
# Sourced by the test scripts. Every step runs even if an earlier one failed, and `report` lists the outcomes.
cargo=${CARGO:-cargo}
export CARGO=$cargo
passed=() failed=() skipped=()

has() { command -v "$1" > /dev/null; }
# step NAME COMMAND...
# Exit code 77 means that the step was skipped; the last line of its output gives the reason.
step() {
    local name=$1 began=$SECONDS out
    shift
    out=$(mktemp)
    printf '\n== %s: %s\n' "$name" "$*"
    "$@" 2>&1 | tee "$out"
    case ${PIPESTATUS[0]} in
        0) passed+=("$name ($((SECONDS - began)) s)") ;;
        77) skipped+=("$name: $(tail -n 1 "$out")") ;;
        124) failed+=("$name: timed out after $((SECONDS - began)) s") ;;
        *) failed+=("$name") ;;
    esac
    rm -f "$out"
}
needs_root() { [ "$(id -u)" = 0 ] || { echo "needs root"; return 77; }; }
skip() { # skip NAME REASON
    printf '\n== %s skipped: %s\n' "$1" "$2"
    skipped+=("$1: $2")
}
report() {
    local one
    printf '\n-- %d passed, %d failed, %d skipped, %d s\n' ${#passed[@]} ${#failed[@]} ${#skipped[@]} $SECONDS
    for one in "${passed[@]}"; do printf '   passed      %s\n' "$one"; done
    for one in "${skipped[@]}"; do printf '   skipped     %s\n' "$one"; done
    for one in "${failed[@]}"; do printf '   FAILED      %s\n' "$one"; done
    [ ${#failed[@]} = 0 ]
}

# Programs are built with the features of the whole workspace, like the tests, so that no crate is built twice.
program() { # program NAME ARGUMENTS...: builds and runs it
    local name=$1
    shift
    "$cargo" build -q --workspace --bin "$name" && "${CARGO_TARGET_DIR:-target}/debug/$name" "$@"
}
