#!/usr/bin/env bash
# The tests that run before every change lands. The long ones are in tests/ci/test-deep.sh.
#   tests/ci/test.sh TIER...
# TIER is one of:
#   core    the tests of the core crates, and ten clusters in the simulator
#   system  all other Rust tests and regression seeds, the demo, NBD clients, and the files for deployment
#   lint    the checks that only read the sources
set -uo pipefail
cd "$(dirname "$0")/../.." || exit
. tests/ci/steps.sh
core_crates=(control-state nvmf store volume)
core_seeds=10

seeds() { grep -v '^#' tests/ubs-sim/seeds.txt; }
simulate() { "$cargo" run -q -p ubs-sim -- run --seeds 0 --file <(seeds | sed -n "$1p"); } # simulate FIRST,LAST
# Many tests wait for processes, so the runners get more threads than there are cores.
run_tests() { # run_tests CARGO_ARGUMENT...
    if has cargo-nextest; then
        "$cargo" nextest run --no-fail-fast --test-threads $((4 * $(nproc))) "$@"
    else
        "$cargo" test --no-fail-fast "$@" -- --test-threads $((2 * $(nproc)))
    fi
}
ignored_tests() { # ignored_tests MODULE [WRAPPER...]
    if has cargo-nextest; then
        "${@:2}" "$cargo" nextest run --workspace --no-fail-fast --run-ignored only -E "test($1::) and not binary(vm)"
    else
        "${@:2}" "$cargo" test -q --workspace --exclude vmtest --tests --no-fail-fast -- --ignored "$1::"
    fi
}
root_tests() {
    needs_root || return
    { unshare --mount true && losetup --find > /dev/null; } || { echo "needs mount namespaces and loop devices"; return 77; }
    ignored_tests as_root unshare --mount
}
user_namespace_tests() {
    unshare --map-root-user --mount true || { echo "needs user namespaces"; return 77; }
    ignored_tests needs_user_namespaces
}
# Runs a step that compiles, and returns whether it has passed.
build_step() { # build_step NAME CARGO_ARGUMENT...
    local failures=${#failed[@]}
    step "$1" "$cargo" build --timings "${@:2}"
    [ ${#failed[@]} = "$failures" ]
}
core() {
    local packages=("${core_crates[@]/#/--package=}")
    build_step core-build "${packages[@]}" --package=ubs-sim --bins --tests || return 0
    step core-tests run_tests "${packages[@]}" --tests
    step core-sim simulate "1,$core_seeds"
}
system() {
    build_step build --workspace --bins --tests --examples || return 0
    export UBS_PROGRAMS_BUILT=1
    step tests run_tests --workspace "${core_crates[@]/#/--exclude=}" --tests
    step root-tests root_tests
    step user-namespace-tests user_namespace_tests
    step sim simulate "$((core_seeds + 1)),\$"
    step demo tests/demo/run.sh
    step nbd-clients tests/nbd/clients.sh
    step cost-limits tests/cost/test_check.py
    step libvirt-hook tests/libvirt/test_hook.py
    step proxmox-plugin prove tests/proxmox
    step layers program xtask layers
    step shared-build tests/ci/shared-build.sh
    step shell-library tests/lib-test.sh
    step test-runner tests/ci/test-runner.sh
    step package-profile tests/deploy/test_profile.py
    step package-version tests/deploy/test_version.py
    step units tests/deploy/units.sh
    step monitoring tests/deploy/monitoring.sh
}
lint() {
    if has cargo-fmt; then step fmt "$cargo" fmt --all --check; else skip fmt "rustfmt is not installed"; fi
    if has cargo-clippy; then
        step clippy "$cargo" clippy --workspace --all-targets -- -D warnings
    else
        skip clippy "clippy is not installed"
    fi
    for linter in shellcheck ruff mypy; do step $linter tests/ci/lint-scripts.sh $linter; done
    step perlcritic perlcritic --profile deploy/proxmox/perlcriticrc deploy/proxmox tests/proxmox
    step manifests tests/kubernetes/manifests.sh
    step chart tests/kubernetes/chart.sh
    step performance-page tests/peers/publish.py --check
    step doctests "$cargo" test -q --workspace --doc --no-fail-fast
    step docs env RUSTDOCFLAGS="-D warnings" "$cargo" doc --workspace --no-deps --document-private-items
}

for tier in "${@:-}"; do
    [[ $tier =~ ^(core|system|lint)$ ]] || { echo "test.sh: '$tier' is not a tier; use core, system or lint" >&2; exit 2; }
done
for tier; do "$tier"; done
report || exit
[ "$*" != lint ] || exit 0
[ "$tests_passed" -gt 0 ] || { echo "test.sh: no test has run; check CARGO=$cargo" >&2; exit 1; }
echo "tests: $tests_passed passed, 0 failed"
[ "$*" != core ] || echo "These were the core crates and the simulator. To test the programs and everything else, run: make verify"
