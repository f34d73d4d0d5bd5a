# shellcheck shell=bash
# Selects drills, runs them side by side, and reports their outcomes. tests/drills/README.md lists the variables.
. tests/ci/steps.sh

select_drills() { # select_drills DIRECTORY [DRILL...]: sets $drills
    local all drill
    all=$(basename -s .sh "$1"/*.sh | grep -vxE 'run|words|common')
    drills=("${@:2}")
    [ ${#drills[@]} -gt 0 ] || mapfile -t drills < <(grep -vxF -- "${DRILL_SKIP:-}" <<< "$all")
    for drill in "${drills[@]}"; do
        grep -qxF -- "$drill" <<< "$all" || { echo "drills: there is no drill $drill; use one of: ${all//$'\n'/ }" >&2; exit 2; }
    done
}

use_programs() { # use_programs PROGRAM...
    local profile=${PROFILE:-dev} programs=${UBS_PROGRAMS:-} name
    if [ -z "$programs" ]; then
        "$cargo" build -q --profile "$profile" --workspace "${@/#/--bin=}" || exit
        [ "$profile" != dev ] || profile=debug
        programs=${CARGO_TARGET_DIR:-target}/$profile
    fi
    for name; do [ -x "$programs/$name" ] || { echo "drills: $programs has no $name" >&2; exit 2; }; done
    PATH=$(realpath "$programs"):$PATH
}

run_one() { # run_one FUNCTION DRILL
    local began=$SECONDS code=0
    export DRILL_DIR=$root/$2
    mkdir "$DRILL_DIR"
    "$1" "$2" > "$DRILL_DIR/output" 2>&1 || code=$?
    echo "$code $((SECONDS - began))" > "$DRILL_DIR/outcome"
    echo "$2 (exit code $code): $(tail -n 1 "$DRILL_DIR/output")"
}

interrupt() {
    local job
    for job in $(jobs -pr); do kill -- "-$job"; done
    exit 130
}

# TIMED_DRILL measures time, so no other drill runs beside it.
run_drills() { # run_drills FUNCTION [TIMED_DRILL]: calls the function with the name of each selected drill
    local timed=${2:-} drill code seconds
    # The path is short because it contains the sockets of clientd.
    root=$(mktemp -d "$(realpath "${TMPDIR:-/var/tmp}")/drills.XXXXXX") || exit
    echo "drills: the logs are in $root"
    # Background jobs ignore Ctrl-C. Each drill therefore has a process group, which receives SIGTERM instead.
    trap interrupt INT TERM
    for drill in "${drills[@]}"; do
        [ "$(jobs -pr | wc -l)" -lt "${DRILL_JOBS:-3}" ] || wait -n
        [ "$drill" != "$timed" ] || wait
        set -m
        run_one "$1" "$drill" < /dev/null &
        set +m
        [ "$drill" != "$timed" ] || wait
    done
    wait
    for drill in "${drills[@]}"; do
        read -r code seconds < "$root/$drill/outcome" || code=1
        printf '\n==== %s\n' "$drill"
        case $code in
            0) passed+=("$drill ($seconds s)"); grep -E '^(==|waited) ' "$root/$drill/output" ;;
            77) skipped+=("$drill: $(tail -n 1 "$root/$drill/output")") ;;
            *) failed+=("$drill: see $root/$drill"); cat "$root/$drill/output" ;;
        esac
    done
    report && rm -rf --one-file-system "$root"
}
