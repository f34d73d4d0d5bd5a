#!/usr/bin/env bash
# Tests the commands that a Rust developer types: without make, nextest or privileges.
#   tests/ci/plain-cargo.sh [ARGUMENT...]   passes the arguments to `cargo test --workspace`
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/lib.sh
cargo=${CARGO:-cargo}
programs=${CARGO_TARGET_DIR:-target}/debug
unset UBS_PROGRAMS_BUILT

if [ "$(id -u)" = 0 ]; then
    # In a user namespace, root keeps its files but has no capabilities.
    unshare --user true || { echo "needs an ordinary user, or user namespaces"; exit 77; }
    exec unshare --map-user=1000 --map-group=1000 tests/ci/plain-cargo.sh "$@"
fi

# Debian's default for an ordinary user.
ulimit -S -n 1024

built=$("$cargo" build --message-format=json-render-diagnostics | jq -r 'select(.executable) | .target.name' | LC_ALL=C sort | xargs)
shipped='clientd metad storaged ubs-bench ubs-csi-controller ubs-csi-node ubs-enroll ubs-rescue ubs-verify ubsctl'
[ "$built" = "$shipped" ] || fail "cargo build makes $built, but the packages have $shipped"

# The tests of one package must replace the missing and the outdated programs of other packages.
rm "$programs"/{metad,clientd}
cp "$(type -P false)" "$programs/clientd"
"$cargo" test -p storaged --test processes without_io_uring::
"$programs/metad" --version || fail "the tests did not build metad"
"$programs/clientd" --version || fail "the tests kept an outdated clientd"

"$cargo" test --workspace --no-fail-fast "$@"
echo "plain-cargo: ok"
