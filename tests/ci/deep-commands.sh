#!/usr/bin/env bash
# The commands of the deep tests, which tests/ci/test-deep.sh calls.
#   tests/ci/deep-commands.sh build PART...  builds the programs and tests that these parts share
#   tests/ci/deep-commands.sh run PART       runs one part; exit code 77 means that it was skipped
set -uo pipefail
cd "$(dirname "$0")/../.." || exit
. tests/ci/steps.sh
. tests/ci/selection.sh

# cargo reports success when a filter matches no test, so this checks that at least one ran.
some_test_passed() { # some_test_passed LOG FILTER...
    grep -q '^test result: .* [1-9][0-9]* passed' "$1" || { echo "no test passed that matches: ${*:2}"; return 1; }
}
packages=(--workspace)
unit_tests() { # unit_tests ARGUMENTS_OF_THE_TEST_PROGRAMS...: the tests of $packages
    local log code=0
    log=$(mktemp)
    "$cargo" test "${packages[@]}" --lib --no-fail-fast -- "$@" 2>&1 | tee "$log" || code=1
    some_test_passed "$log" "$@" || code=1
    rm -f "$log"
    return $code
}
histories() { # histories PACKAGE|others
    local packages=(--package "$1")
    [ "$1" != others ] || packages=(--workspace --exclude={backup,control-state,store,volume})
    PROPTEST_RNG_SEED=$first_seed PROPTEST_CASES=${PROPTEST_CASES:-2000} UBS_SEEDS=${UBS_SEEDS:-3000} \
        UBS_FIRST=${first_seed}000 unit_tests histor crash survive seed possible
}
vm_tests() { # vm_tests PART_OF_A_NAME: scripts of tests/vm/scripts
    local log code=0 why
    log=$(mktemp)
    "$cargo" test --workspace --test vm -- --ignored "$@" 2>&1 | tee "$log" || code=1
    why=$(sed -n 's/^vm: \(.* scripts skipped: .*\)/\1/p' "$log")
    [ -n "$why" ] || some_test_passed "$log" "$@" || code=1
    rm -f "$log"
    [ $code = 0 ] || return 1
    [ -z "$why" ] || { echo "$why"; return 77; }
}
storaged_process_tests() {
    "$cargo" build -q --workspace --bin metad --bin storaged --bin clientd --bin ubsctl --bin ubs-rescue || return
    export UBS_PROGRAMS_BUILT=1
    if has cargo-nextest; then
        "$cargo" nextest run --workspace --no-fail-fast --test-threads $((2 * $(nproc))) -E 'binary_id(storaged::processes)'
    else
        "$cargo" test -p storaged --test processes
    fi
}
third_of_kubernetes() { # third_of_kubernetes 1|2|3: every third scenario
    local scenarios
    needs_root && tests/ci/deps.sh --for kubernetes || return
    mapfile -t scenarios < <(tests/kubernetes/run.sh --list | split --number "r/$1/3")
    tests/kubernetes/run.sh "${scenarios[@]}"
}
needs_mmdebstrap() { needs_root && tests/ci/deps.sh mmdebstrap; }
test_dist() {
    local base
    needs_mmdebstrap && tests/ci/deps.sh --for demo buildah iproute2 jq rpmlint && base=$(tests/deploy/base-image.sh) &&
        PROFILE=dev BASE=$base deploy/dist.sh && tests/deploy/artifacts.sh && tests/deploy/rpms.sh
}

sim_seeds=${UBS_SIM_SEEDS:-300}
# Only a short series takes less time without the optimized build, which the other parts of the simulator share.
is_short_series() { [ "$1" = sim ] && [ "$sim_seeds" -lt 300 ]; }
simulator() { # simulator PART ARGUMENTS...
    if is_short_series "$1"; then
        program ubs-sim "${@:2}"
    else
        "$cargo" build -q --profile sim -p ubs-sim && "${CARGO_TARGET_DIR:-target}/sim/ubs-sim" "${@:2}"
    fi
}

run_part() {
    [[ $1 != long-* ]] || export UBS_VM_PROFILE=${UBS_VM_PROFILE:-vm}
    case $1 in
        tla-*) program xtask tla --only "${1#tla-}" ;;
        trace) program xtask trace ;;
        crash) UBS_CRASH_FIRST=${first_seed}000 UBS_CRASH_STATES=${UBS_CRASH_STATES:-40000} unit_tests every_crash_state --nocapture ;;
        sim) simulator "$1" run --first "$first_seed" --seeds "$sim_seeds" ;;
        sim-regressions) simulator "$1" run --seeds 0 --file tests/ubs-sim/deep-seeds.txt ;;
        sim-canary) simulator "$1" canary --all --known tests/ubs-sim/canaries.txt ;;
        histories-*) histories "${1#histories-}" ;;
        fuzz) UBS_FUZZ_SEED=${first_seed}000 UBS_FUZZ_ROUNDS=${UBS_FUZZ_ROUNDS:-50} unit_tests fuzz ;;
        metad-cuts) UBS_CUTS_MAX=${UBS_CUTS_MAX:-200} UBS_CUTS_OFFSET=${UBS_CUTS_OFFSET:-$first_seed} \
            unit_tests --ignored --nocapture in_every_cut ;;
        upgrade-*) tests/upgrade/run.sh "${1#upgrade-}" ;;
        install) tests/install/run.sh ;;
        plain-cargo) tests/ci/plain-cargo.sh ;;
        advisories) tests/ci/advisories.sh ;;
        arm64) tests/arm64/run.sh ;;
        licences) tests/ci/licences.sh ;;
        dist) test_dist ;;
        postgres) tests/postgres/run.sh native ;;
        long-postgres) tests/postgres/run.sh vm ;;
        long-postgres-restarts) tests/postgres/run.sh vm restarts ;;
        powercut) POWERCUT_SEED=$first_seed tests/powercut/run.sh ;;
        cost) tests/cost/run.sh ;;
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
        dashboard) "$cargo" build -q --workspace --bin metad --bin storaged --bin ubsctl && tests/dashboard/test_dashboard.py ;;
        http-api-*) "$cargo" build -q --workspace --bins && tests/http-api/run.sh "${1#http-api-}" ;;
        kubernetes-[123]) third_of_kubernetes "${1#kubernetes-}" ;;
        demo-vm) tests/demo/run.sh vm ;;
        packages) needs_mmdebstrap && tests/ci/deps.sh lintian && PROFILE=dev deploy/packages.sh && tests/deploy/packages.sh ;;
        three-machines) needs_root && tests/ci/deps.sh --for demo iproute2 && "$cargo" build -q --workspace --bins && tests/deploy/three-machines.sh ;;
        second-day) needs_root && tests/ci/deps.sh --for demo iproute2 strace curl openssl &&
            "$cargo" build -q --workspace --bins && tests/deploy/second-day.sh ;;
        first-day) needs_mmdebstrap && PROFILE=dev deploy/packages.sh && tests/deploy/first-day.sh ;;
        vm-every_kernel) "$cargo" build -q --workspace --bin vmtest &&
            tests/vm/kernels.sh "${CARGO_TARGET_DIR:-target}/debug/vmtest" run --script tests/vm/scripts/every_kernel.sh ;;
        no-ublk-*) UBS_VM_SUITE=6.1 run_part "${1#no-ublk-}" ;;
        long-nbd_device_*) UBS_VM_SUITE=${UBS_VM_SUITE:-6.1} program vmtest run --script "tests/vm/long/${1#long-}.sh" ;;
        vm-guest_disks) UBS_VM_SUITE=${UBS_VM_SUITE:-6.12} vm_tests guest_disks ;;
        vm-*) vm_tests "${1#vm-}" ;;
        long-csi_shutdown | long-clientd_pod_shutdown | long-backups_under_systemd | long-mounts_under_systemd)
            needs_mmdebstrap && program vmtest run --script "tests/vm/long/${1#long-}.sh" ;;
        long-*) program vmtest run --script "tests/vm/long/${1#long-}.sh" ;;
        *) echo "test-deep: tests/ci/deep-commands.sh has no command for the part '$1'" >&2; return 2 ;;
    esac
}

# A part cannot read the terminal, so this also installs the packages for which sudo may ask for a password.
build() { # build PART...
    local part
    local -A targets=()
    for part; do
        case $part in
            arm64) tests/ci/deps.sh --for arm64 || return ;;
            cost) tests/ci/deps.sh --for cost && "$cargo" build --release --bin clientd --bin storaged || return ;;
            dashboard | http-api-browser) tests/ci/deps.sh --for browser || return ;;
            http-api-*) tests/ci/deps.sh qemu-utils openssl python3-pip || return ;;
            sim | sim-*) is_short_series "$part" || "$cargo" build --profile sim -p ubs-sim || return ;;
            vm-guest_disks) tests/ci/deps.sh lvm2 fdisk || return ;;
            long-* | no-ublk-long-*) "$cargo" build -q --workspace --profile "${UBS_VM_PROFILE:-vm}" \
                --bin metad --bin storaged --bin clientd --bin ubsctl --bin ubs-verify \
                --bin ubs-rescue --bin ubs-csi-controller --bin ubs-csi-node || return ;;
        esac
        case ${part#no-ublk-} in
            advisories | arm64 | install | licences | plain-cargo) ;;
            tla-*) targets["--bin=xtask"]=1 ;;
            sim | sim-*) ! is_short_series "$part" || targets["--bin=ubs-sim"]=1 ;;
            crash | histories-* | fuzz | metad-cuts | trace | storaged-on-poll) targets+=(["--bins"]=1 ["--tests"]=1) ;;
            vm-every_kernel) targets["--bins"]=1 ;;
            vm-*) targets+=(["--bins"]=1 ["--test=vm"]=1) ;;
            *) targets["--bins"]=1 ;;
        esac
    done
    [ ${#targets[@]} = 0 ] || "$cargo" build --workspace "${!targets[@]}"
}

case ${1:-} in
    build) build "${@:2}" ;;
    run) run_part "${2:-}" ;;
    *) echo "deep-commands: '${1:-}' is not a mode; use build or run" >&2; exit 2 ;;
esac
