# shellcheck shell=bash
# Sourced by the scripts of this directory: a cluster on loopback that serves volumes over NBD, and is removed at exit.
# UBS_PROGRAMS is the directory of the programs (default: target/debug).
. tests/lib.sh
programs=$(cd "${UBS_PROGRAMS:-${CARGO_TARGET_DIR:-target}/debug}" && pwd)
PATH=$programs:$PATH
export LC_ALL=C
work=$(mktemp -d "${TMPDIR:-/var/tmp}/ublkstor-nbd.XXXXXX")
cluster=$work/cluster
# Every wait is for an event. This limit only ends a run that hangs.
limit_s=120

clean_up() {
    local code=$? daemon pid
    set +e
    if [ "$code" != 0 ]; then tail -n 30 "$work/out" "$cluster/clientd.log" >&2; fi
    for pid in $(jobs -p); do kill -KILL "$pid"; done 2> /dev/null
    for daemon in clientd storaged1 storaged2 storaged3 metad1; do dev kill $daemon; done 2> /dev/null
    rm -rf "$work"
    exit "$code"
}
trap clean_up EXIT
trap 'exit 130' INT TERM

# Runs a command and keeps its output in $work/out.
quietly() { "$@" > "$work/out" 2>&1; }
must() { quietly "$@" || fail "exit code $? from: $*"; }
# refused TEXT COMMAND...: the command fails and prints the text.
refused() {
    ! quietly "${@:2}" || fail "this succeeded: ${*:2}"
    grep -qF -- "$1" "$work/out" || fail "no '$1' in the output of: ${*:2}"
}
wait_pause() { sleep 0.05; }

dev() { ubsctl dev "$1" --dir "$cluster" "${@:2}" > /dev/null; }
start_cluster() { # start_cluster STORE_SIZE
    dev up --metads 1 --store-bytes "$1" --timeout $limit_s
    export_metad ubsctl dev status --dir "$cluster"
}
explains() { grep -F -- "$2" <<< "$(ubsctl volume explain "$1")"; }
attach() { # attach VOLUME [FRONT_END [OPTION...]]: prints the URI
    must ubsctl volume attach "$1" --on dev --via "${2:-nbd}" "${@:3}" --wait --timeout $limit_s
    grep -o 'nbd[+:][^ ]*' "$work/out" | tail -n 1
}
detach() { must ubsctl volume detach "$1" --wait --timeout $limit_s; }
new_volume() { # new_volume NAME SIZE [OPTION...]: prints the URI
    must ubsctl volume create "$1" --size "$2" "${@:3}" --wait --timeout $limit_s
    attach "$1"
}
