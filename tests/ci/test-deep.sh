#!/usr/bin/env bash
# Runs the long tests, which are divided into the parts listed in tests/ci/deep-parts.txt.
#   tests/ci/test-deep.sh                 all parts at full length, which takes hours
#   tests/ci/test-deep.sh PART...         these parts at full length
#   tests/ci/test-deep.sh --short PART... these parts with the settings that shorten them
#   tests/ci/test-deep.sh --group N       the parts of a group, shortened; N may be `next`
#   tests/ci/test-deep.sh --ci            the parts of tests/ci/selection.sh, shortened
#   tests/ci/test-deep.sh --list          the names of all parts
set -uo pipefail
cd "$(dirname "$0")/../.." || exit
. tests/ci/steps.sh
. tests/ci/selection.sh
table=tests/ci/deep-parts.txt

rows() { grep -vE '^(#|$)' $table; }
names() { rows | cut -d' ' -f1; }

# cargo reports success when a filter matches no test, so this checks that at least one ran.
unit_tests() { # unit_tests ARGUMENTS_OF_THE_TEST_PROGRAMS...
    local log code=0
    log=$(mktemp)
    "$cargo" test --workspace --lib --no-fail-fast -- "$@" 2>&1 | tee "$log" || code=1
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
needs_mmdebstrap() { needs_root && tests/ci/deps.sh mmdebstrap; }

run_part() {
    case $1 in
        tla-*) program xtask tla --only "${1#tla-}" ;;
        trace) program xtask trace ;;
        crash) UBS_CRASH_FIRST=${first_seed}000 UBS_CRASH_STATES=${UBS_CRASH_STATES:-40000} unit_tests every_crash_state --nocapture ;;
        sim) program ubs-sim run --first $first_seed --seeds "${UBS_SIM_SEEDS:-300}" ;;
        sim-regressions) program ubs-sim run --seeds 0 --file tests/ubs-sim/deep-seeds.txt ;;
        sim-canary) program ubs-sim canary --all --known tests/ubs-sim/canaries.txt ;;
        histories) PROPTEST_RNG_SEED=$first_seed PROPTEST_CASES=${PROPTEST_CASES:-2000} UBS_SEEDS=${UBS_SEEDS:-3000} \
            UBS_FIRST=${first_seed}000 unit_tests histor crash survive seed possible ;;
        fuzz) UBS_FUZZ_SEED=${first_seed}000 UBS_FUZZ_ROUNDS=${UBS_FUZZ_ROUNDS:-50} unit_tests fuzz ;;
        metad-cuts) UBS_CUTS_MAX=${UBS_CUTS_MAX:-200} UBS_CUTS_OFFSET=${UBS_CUTS_OFFSET:-$first_seed} \
            unit_tests --ignored --nocapture in_every_cut ;;
        upgrade-*) tests/upgrade/run.sh "${1#upgrade-}" ;;
        install) tests/install/run.sh ;;
        postgres) tests/postgres/run.sh native ;;
        long-postgres) tests/postgres/run.sh vm ;;
        soak) tests/soak/run.sh ;;
        drills) tests/drills/run.sh ;;
        drills-s3) tests/drills/s3_replicas/run.sh ;;
        drills-shared) tests/drills/shared_cluster/run.sh ;;
        drills-switchover) tests/drills/switchover/run.sh ;;
        libvirt) needs_root && tests/ci/deps.sh --for libvirt && tests/libvirt/run.sh ;;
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
        vm-guest_disks) tests/ci/deps.sh lvm2 fdisk && UBS_VM_SUITE=${UBS_VM_SUITE:-6.12} vm_tests guest_disks ;;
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

# A part that hangs fails. The limit leaves room for a slow machine.
run_limited_part() {
    timeout --kill-after=20 "$(awk -v name="$1" '$1 == name { print 3 * $3 + 300 }' $table)" tests/ci/test-deep.sh --child "$1"
}
run_group() { # run_group NUMBER
    local group=$1 groups parts
    groups=$(rows | awk '$2 > max { max = $2 } END { print max }')
    [ "$group" != next ] || group=$((last_group % groups + 1))
    mapfile -t parts < <(rows | awk -v group="$group" '$2 == group { print $1 }')
    [ ${#parts[@]} -gt 0 ] || { echo "test-deep: there is no group '$group'; use 1 to $groups, or next" >&2; exit 2; }
    echo "group $group: ${parts[*]}"
    run_named run_short_part "${parts[@]}"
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
    # `timeout` needs a program, so run_limited_part starts each part this way. The exit code is that of the part.
    --child) run_short_part "$2"; exit ;;
    --ci) run_named run_limited_part "${ci_parts[@]}" ;;
    --group) run_group "${*:2}" ;;
    --short) run_named run_short_part "${@:2}" ;;
    *) run_named run_part "$@" ;;
esac
report
