# shellcheck shell=bash
# Sourced by the test scripts. Every step runs even if an earlier one failed, and `report` lists the outcomes.
cargo=${CARGO:-cargo}
export CARGO=$cargo
passed=() failed=() skipped=() unfinished=()

has() { command -v "$1" > /dev/null; }
# step [--until DEADLINE] NAME COMMAND...
# Exit code 77 means that the step was skipped; the last line of its output gives the reason.
# DEADLINE is a value of $SECONDS. The command is stopped then, and the step is listed as unfinished.
step() {
    local deadline='' limit=() name began=$SECONDS code out
    if [ "$1" = --until ]; then
        deadline=$2
        shift 2
        [ "$began" -lt "$deadline" ] || { unfinished+=("$1: not started, no time was left"); return; }
        limit=(timeout --kill-after=20 $((deadline - began)))
    fi
    name=$1
    shift
    out=$(mktemp)
    printf '\n== %s: %s\n' "$name" "$*"
    "${limit[@]}" "$@" 2>&1 | tee "$out"
    code=${PIPESTATUS[0]}
    # A test can exit with the codes of `timeout` too, so the clock has to agree.
    if [[ $deadline && ($code = 124 || $code = 137) ]] && [ $SECONDS -ge "$deadline" ]; then
        unfinished+=("$name: stopped at the time limit after $((SECONDS - began)) s")
    else
        case $code in
            0) passed+=("$name ($((SECONDS - began)) s)") ;;
            77) skipped+=("$name: $(tail -n 1 "$out")") ;;
            *) failed+=("$name") ;;
        esac
    fi
    rm -f "$out"
}
skip() { # skip NAME REASON
    printf '\n== %s skipped: %s\n' "$1" "$2"
    skipped+=("$1: $2")
}
report() {
    local one
    printf '\n-- %d passed, %d failed, %d skipped, %d unfinished, %d s\n' \
        ${#passed[@]} ${#failed[@]} ${#skipped[@]} ${#unfinished[@]} $SECONDS
    for one in "${passed[@]}"; do printf '   passed      %s\n' "$one"; done
    for one in "${skipped[@]}"; do printf '   skipped     %s\n' "$one"; done
    for one in "${unfinished[@]}"; do printf '   UNFINISHED  %s\n' "$one"; done
    for one in "${failed[@]}"; do printf '   FAILED      %s\n' "$one"; done
    [ ${#failed[@]} = 0 ]
}

# Programs are built with the features of the whole workspace, like the tests, so that no crate is built twice.
program() { # program NAME ARGUMENTS...: builds and runs it
    local name=$1
    shift
    "$cargo" build -q --workspace --bin "$name" && "${CARGO_TARGET_DIR:-target}/debug/$name" "$@"
}
# The commit hash selects the range of new seeds, so each commit tests different seeds, reproducibly.
seeds_of_commit() {
    local commit
    commit=$(git rev-parse HEAD 2> /dev/null) || commit=1
    echo "${UBS_SIM_FIRST:-$((16#${commit:0:8}))000}"
}
simulate() { # simulate SEEDS SECONDS [OPTION...]: runs new seeds until the time limit
    local first
    first=$(seeds_of_commit)
    printf 'new seeds from %d on; to repeat: make sim FIRST=%d SEEDS=%d\n' "$first" "$first" "$1"
    program ubs-sim run --first "$first" --seeds "$1" --seconds "$2" "${@:3}"
}
