#!/usr/bin/env bash
# Runs the long tests, which are divided into the parts listed in tests/ci/deep-parts.txt.
#   tests/ci/test-deep.sh                 all parts at full length, which takes hours
#   tests/ci/test-deep.sh PART...         these parts at full length
#   tests/ci/test-deep.sh --short PART... these parts with the settings that shorten them in CI
#   tests/ci/test-deep.sh --list          the names of all parts
#   tests/ci/test-deep.sh --plan          the parts that CI takes for the current commit
#   tests/ci/test-deep.sh --for SECONDS   run those, and others if time remains; stop after SECONDS
set -uo pipefail
cd "$(dirname "$0")/../.." || exit
. tests/ci/steps.sh
. tests/ci/plan.sh
table=tests/ci/deep-parts.txt

names() { table_rows < $table | cut -d' ' -f1; }
plan_of_commit() { plan "$(git rev-parse HEAD 2> /dev/null || echo 00000000000000)" < $table; }
own_parts() { plan_of_commit | awk '$1 == "own" { print $2 }' | paste -s -d' '; }

# cargo reports success when a filter matches no test, so this checks that at least one ran.
unit_tests() { # unit_tests ARGUMENTS_OF_THE_TEST_PROGRAMS...
    local log code=0
    log=$(mktemp)
    "$cargo" test --workspace --lib -- "$@" 2>&1 | tee "$log" || code=1
    grep -q '^test result: .* [1-9][0-9]* passed' "$log" || { echo "no test passed that matches: $*"; code=1; }
    rm -f "$log"
    return $code
}
vm_tests() { # vm_tests PART_OF_A_NAME: scripts of tests/vm/scripts
    local log code=0 why
    log=$(mktemp)
    "$cargo" test --workspace --test vm -- "$@" 2>&1 | tee "$log" || code=1
    why=$(sed -n 's/^vm: \(.* scripts skipped: .*\)/\1/p' "$log")
    rm -f "$log"
    [ $code = 0 ] || return 1
    [ -z "$why" ] || { echo "$why"; return 77; }
}
storaged_process_tests() {
    "$cargo" build -q --workspace --bin metad --bin storaged --bin clientd --bin ubsctl || return
    if has cargo-nextest; then
        "$cargo" nextest run --workspace --no-fail-fast --test-threads $((2 * $(nproc))) -E 'binary_id(storaged::processes)'
    else
        "$cargo" test -p storaged --test processes
    fi
}
needs_root() { [ "$(id -u)" = 0 ] || { echo "needs root"; return 77; }; }
needs_mmdebstrap() { needs_root && tests/ci/deps.sh mmdebstrap; }

run_part() {
    case $1 in
        tla-*) program xtask tla --only "${1#tla-}" ;;
        trace) program xtask trace ;;
        crash) UBS_CRASH_STATES=${UBS_CRASH_STATES:-40000} unit_tests every_crash_state --nocapture ;;
        sim) simulate 300 "${UBS_SIM_SECONDS:-360}" ;;
        sim-canary) program ubs-sim canary --all --known tests/ubs-sim/canaries.txt ;;
        histories) PROPTEST_CASES=${PROPTEST_CASES:-2000} UBS_SEEDS=${UBS_SEEDS:-3000} unit_tests histor crash survive seed possible ;;
        fuzz) UBS_FUZZ_SECONDS=${UBS_FUZZ_SECONDS:-120} unit_tests fuzz ;;
        metad-cuts) UBS_CUTS_MAX=${UBS_CUTS_MAX:-200} UBS_CUTS_OFFSET=${UBS_CUTS_OFFSET:-$((16#$(git rev-parse --short=7 HEAD)))} \
            unit_tests --ignored --nocapture in_every_cut ;;
        upgrade-*) tests/upgrade/run.sh "${1#upgrade-}" ;;
        install) tests/install/run.sh ;;
        postgres) tests/postgres/run.sh native ;;
        long-postgres) tests/postgres/run.sh vm ;;
        drills) tests/drills/run.sh ;;
        drills-s3) tests/drills/s3_replicas/run.sh ;;
        s3) tests/conform/s3.sh moto ;;
        demo-unprivileged) needs_root && tests/demo/run.sh unprivileged ;;
        demo-no-io-uring) tests/demo/run.sh no-io-uring ;;
        storaged-on-poll) UBS_TEST_IO=poll storaged_process_tests ;;
        dashboard) tests/ci/deps.sh --for browser && "$cargo" build -q --workspace --bin metad --bin storaged --bin ubsctl && tests/dashboard/test_dashboard.py ;;
        kubernetes) needs_root && tests/ci/deps.sh --for kubernetes && tests/kubernetes/run.sh ;;
        demo-vm) tests/demo/run.sh vm ;;
        packages) needs_mmdebstrap && PROFILE=dev deploy/packages.sh && tests/deploy/packages.sh ;;
        three-machines) needs_root && tests/ci/deps.sh --for demo iproute2 && "$cargo" build -q --workspace --bins && tests/deploy/three-machines.sh ;;
        first-day) needs_mmdebstrap && PROFILE=dev deploy/packages.sh && tests/deploy/first-day.sh ;;
        vm-every_kernel) "$cargo" build -q --workspace --bin vmtest &&
            tests/vm/kernels.sh "${CARGO_TARGET_DIR:-target}/debug/vmtest" run --script tests/vm/scripts/every_kernel.sh ;;
        no-ublk-*) UBS_VM_SUITE=6.1 run_part "${1#no-ublk-}" ;;
        long-nbd_device_*) UBS_VM_SUITE=${UBS_VM_SUITE:-6.1} program vmtest run --script "tests/vm/long/${1#long-}.sh" ;;
        vm-*) vm_tests "${1#vm-}" ;;
        long-csi_shutdown | long-backups_under_systemd)
            needs_mmdebstrap && program vmtest run --script "tests/vm/long/${1#long-}.sh" ;;
        long-*) program vmtest run --script "tests/vm/long/${1#long-}.sh" ;;
        *) echo "test-deep: $table lists $1, but tests/ci/test-deep.sh has no command for it" >&2; return 2 ;;
    esac
}
run_short_part() {
    local row setting
    read -r -a row < <(awk -v name="$1" '$1 == name' $table)
    for setting in "${row[@]:4}"; do
        echo "shortened by $setting"
        export "${setting?}"
    done
    run_part "$1"
}

run_plan() { # run_plan DEADLINE
    local rows row kind part seconds
    echo "deep tests of this commit; to repeat them: tests/ci/test-deep.sh --short $(own_parts)"
    mapfile -t rows < <(plan_of_commit)
    for row in "${rows[@]}"; do
        read -r kind part seconds <<< "$row"
        [ "$kind" = own ] || [ $((SECONDS + seconds)) -le "$1" ] || continue
        step --until "$1" "$part" tests/ci/test-deep.sh --child "$part"
    done
}
run_named() { # run_named FUNCTION [PART...]
    local runner=$1 part wanted=("${@:2}") all
    all=$(names)
    [ ${#wanted[@]} -gt 0 ] || mapfile -t wanted <<< "$all"
    for part in "${wanted[@]}"; do
        grep -qxF -- "$part" <<< "$all" || { echo "test-deep: there is no part $part; use one of: ${all//$'\n'/ }" >&2; exit 2; }
    done
    for part in "${wanted[@]}"; do step "$part" "$runner" "$part"; done
}

case ${1:-} in
    --list) names; exit ;;
    --plan) own_parts; exit ;;
    # `timeout` needs a program, so run_plan starts each part this way. The exit code is that of the part.
    --child) run_short_part "$2"; exit ;;
    --for)
        [[ ${2:-} =~ ^[0-9]+$ ]] || { echo "test-deep: --for '${2:-}': use a whole number of seconds" >&2; exit 2; }
        run_plan "$2"
        ;;
    --short) run_named run_short_part "${@:2}" ;;
    *) run_named run_part "$@" ;;
esac
report
