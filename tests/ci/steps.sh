# shellcheck shell=bash
# Sourced by the test scripts. Every step runs even if an earlier one failed, and `report` lists the outcomes.
cargo=${CARGO:-cargo}
export CARGO=$cargo
passed=() failed=() skipped=()
# Single tests and seeds, as the summary lines of the runners count them.
tests_passed=0

has() { command -v "$1" > /dev/null; }
# Prints the CPU seconds of the finished children of a process.
cpu_seconds() { sed 's/.*) //' "/proc/$1/stat" | awk -v ticks="$(getconf CLK_TCK)" '{ print int(($14 + $15) / ticks) }'; }
count_passed() { # count_passed OUTPUT_FILE
    sed 's/\x1b\[[0-9;]*m//g' "$1" | awk '
        /^test result: |^ +Summary \[/ { for (i = 2; i <= NF; i++) if ($i ~ /^passed/) count += $(i - 1) }
        /^[0-9]+ seeds, .* failed$/ { count += $1 - $(NF - 1) }
        END { print count + 0 }'
}
# step NAME COMMAND...
# Exit code 77 means that the step was skipped; the last line of its output gives the reason.
step() {
    local name=$1 began=$SECONDS shell=$BASHPID cpu out
    shift
    cpu=$(cpu_seconds "$shell")
    out=$(mktemp)
    printf '\n== %s: %s\n' "$name" "$*"
    "$@" 2>&1 | tee "$out"
    case ${PIPESTATUS[0]} in
        0) passed+=("$name ($((SECONDS - began)) s, $(($(cpu_seconds "$shell") - cpu)) s of CPU)") ;;
        77) skipped+=("$name: $(tail -n 1 "$out")") ;;
        124) failed+=("$name: timed out after $((SECONDS - began)) s") ;;
        *) failed+=("$name") ;;
    esac
    tests_passed=$((tests_passed + $(count_passed "$out")))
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
