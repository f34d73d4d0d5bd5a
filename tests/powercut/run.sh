#!/usr/bin/env bash
# Cuts the power of real daemons on emulated disks (tests/powercut/README.md). Needs root.
#   tests/powercut/run.sh [SCENARIO...]      [default: all]
# POWERCUT_ROUNDS and POWERCUT_SEED default to 40 and 1. Exit code 77: this machine cannot run the test.
set -uo pipefail
cd "$(dirname "$0")/../.." || exit
. tests/drills/lib/runner.sh
rounds=${POWERCUT_ROUNDS:-40} seed=${POWERCUT_SEED:-1}
scenarios=(no-guesses mixed host-survives secure torn s3 upgrade lying-disk)

cut_power() { tests/powercut/powercut.py --seed "$seed" --rounds "$rounds" --logs "$DRILL_DIR" "$@"; }

# A cluster is upgraded only once, so this starts one for every five rounds.
upgrade() {
    local n options
    for ((n = 0; n * 5 < rounds; n++)); do
        options=(--seed $((seed + n)) --rounds 5 --activities "checkpoint,pack,merge,clone,resilver")
        ((n % 2)) || options+=(--secure)
        cut_power --old-programs "$old" "${options[@]}" || return
    done
}

# Each kind of disk gets three quarters of the rounds, which makes 60 by default.
host_survives() {
    local device
    for device in file write-through; do
        cut_power --cuts servers,servers,servers-twice --activities none,none,snapshot,checkpoint --device "$device" \
            --rounds $(((3 * rounds + 3) / 4)) || return
    done
}

# A recovery that merely gets stuck does not show that the checks of the data work.
lying_disk() {
    cut_power --device ignores-flush --database --cuts site --activities none --rounds 5 --timeout 30 | tee "$DRILL_DIR/faults"
    grep -Eq 'FAULT (wrong data|failed reads)' "$DRILL_DIR/faults" || { echo "the test did not notice disks that ignore flushes"; return 1; }
    echo "the test noticed disks that ignore flushes"
}

scenario() {
    case $1 in
        no-guesses) cut_power --no-guesses --volumes 1,2,s3 --database --cuts site --activities none --metads 3 ;;
        mixed) cut_power ;;
        host-survives) host_survives ;;
        secure) cut_power --secure --metads 3 --device write-through ;;
        torn) cut_power --tears 1 --activities checkpoint,none ;;
        s3) cut_power --volumes s3 --activities backup,replace,snapshot ;;
        upgrade) upgrade ;;
        lying-disk) lying_disk ;;
    esac
}

drills=("$@")
[ $# -gt 0 ] || drills=("${scenarios[@]}")
for name in "${drills[@]}"; do
    [[ " ${scenarios[*]} " = *" $name "* ]] || { echo "powercut: '$name' is not a scenario; use one of: ${scenarios[*]}" >&2; exit 2; }
done
[[ $rounds =~ ^[1-9][0-9]{0,4}$ ]] || { echo "powercut: POWERCUT_ROUNDS is '$rounds'; use a number from 1 to 99999" >&2; exit 2; }
needs_root || exit
[[ -c /dev/fuse && -c /dev/loop-control ]] || { echo "needs /dev/fuse and /dev/loop-control"; exit 77; }
unshare --mount --net true || { echo "needs the permission to create namespaces"; exit 77; }
tests/ci/deps.sh --for test libfuse3-dev e2fsprogs iproute2 curl python3 || exit
if [[ " ${drills[*]} " =~ \ (no-guesses|s3)\  ]]; then
    UBS_S3_RUN=true tests/conform/s3.sh minio || exit
    PATH+=:${UBS_S3_SERVERS:-${XDG_CACHE_HOME:-$HOME/.cache}/ublkstor/s3}/conda/bin
fi
if [[ " ${drills[*]} " = *" upgrade "* ]]; then old=$(tests/upgrade/build.sh 0.4) || exit; fi
use_programs metad storaged clientd ubsctl
run_drills scenario
