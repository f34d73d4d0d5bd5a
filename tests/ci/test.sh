#!/usr/bin/env bash
# The tests that run before every change lands. The long ones are in tests/ci/test-deep.sh.
#   tests/ci/test.sh         all Rust tests, the demo, NBD clients, and clusters in the simulator
#   tests/ci/test.sh lint    the checks that only read the sources
#   tests/ci/test.sh verify  both
set -uo pipefail
cd "$(dirname "$0")/../.." || exit
. tests/ci/steps.sh
# The number of random histories: a quarter of the default of `cargo test`.
export PROPTEST_CASES=${PROPTEST_CASES:-64}
wanted=${1:-test}

rust_tests() {
    if has cargo-nextest; then
        # Many tests wait for processes, so run more tests than there are cores.
        "$cargo" nextest run --workspace --no-fail-fast --test-threads $((4 * $(nproc))) -E 'not binary(vm)'
    else
        "$cargo" test --workspace --exclude vmtest --lib --bins --tests --no-fail-fast &&
            "$cargo" test -p vmtest --lib --bins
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
tests() {
    # Tests start daemons of other packages, but cargo builds a program only for the tests of its own package.
    step build "$cargo" build --workspace --bins --tests --examples
    [ ${#failed[@]} = 0 ] || return 0
    step tests rust_tests
    step root-tests root_tests
    step user-namespace-tests user_namespace_tests
    step sim program ubs-sim run --seeds 0 --file tests/ubs-sim/seeds.txt
    step demo tests/demo/run.sh
    step nbd-clients tests/nbd/clients.sh
    step libvirt-hook tests/libvirt/test_hook.py
    step proxmox-plugin prove tests/proxmox/plugin.t
    step layers program xtask layers
    step test-runner tests/ci/test-runner.sh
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

case $wanted in
    test) tests ;;
    lint) lint ;;
    verify) tests; lint ;;
    *) echo "test.sh: '$wanted' is not a mode; use test, lint or verify" >&2; exit 2 ;;
esac
report
