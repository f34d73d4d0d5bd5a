# shellcheck shell=sh
# The functions that all test scripts share. This is POSIX sh, because dash and the VM's BusyBox run it too.
# A script may redefine `show_logs` and `wait_pause` after it has sourced this file. tests/lib-test.sh tests it.

# ---- time --------------------------------------------------------------------------------------

# Sets $_uptime_ms. It starts no process, which would be slow in an emulated VM.
_read_uptime() {
    read -r _uptime _ < /proc/uptime
    # The leading 1 keeps the hundredths from being read as an octal number.
    _uptime_ms=$((${_uptime%.*} * 1000 + (1${_uptime#*.} - 100) * 10))
}
uptime_ms() { _read_uptime && echo $_uptime_ms; }
now() { _read_uptime && echo $((_uptime_ms / 1000)); } # in seconds

_read_uptime
_script_began_ms=$_uptime_ms
say() { _read_uptime && printf '\n== %d s: %s\n' $(((_uptime_ms - _script_began_ms) / 1000)) "$*"; }

# ---- failing -----------------------------------------------------------------------------------

show_logs() { :; }

# fail MESSAGE: prints the output of `show_logs` and then the message to standard error, and exits with 1.
fail() {
    # Inside a command of `wait_for`, the script's standard error is descriptor 9.
    [ -z "${_wait_is_redirected:-}" ] || exec >&9 2>&9
    (show_logs) >&2 || echo "some logs cannot be shown" >&2
    printf 'FAILED: %s\n' "$*" >&2
    exit 1
}

same() { [ "$2" = "$3" ] || fail "$1: expected '$2', got '$3'"; } # same WHAT EXPECTED ACTUAL

tail_logs() { # tail_logs LINES FILE...: skips files that are missing or empty
    _tail_lines=$1
    shift
    for _tail_file; do
        [ ! -s "$_tail_file" ] || { echo "--- $_tail_file" && tail -n "$_tail_lines" "$_tail_file"; }
    done
}

# ---- waiting -----------------------------------------------------------------------------------

wait_pause() { sleep 0.1; } # wait_pause WHAT SECONDS_WAITED: runs between two attempts

# wait_for SECONDS WHAT COMMAND...: repeats COMMAND until it succeeds, and fails with its last output after SECONDS.
#
# COMMAND runs in this shell, so it can set variables, but it must not call `wait_for`.
# Its last output stays in the file $wait_output, which is $work/waits.out by default.
# With wait_clock=pauses, the time that COMMAND takes does not count, and each pause counts as 0.1 s.
wait_for() {
    case $1 in '' | *[!0-9]*) fail "wait_for: '$1' is not a number of seconds" ;; esac
    [ $# -ge 3 ] || fail "wait_for $*: the command is missing"
    _read_uptime
    _wait_limit=$1 _wait_what=$2 _wait_began_ms=$_uptime_ms _wait_pauses=0
    _wait_file=${wait_output:-${work:?wait_for needs work or wait_output}/waits.out}
    shift 2
    until _wait_attempt "$@"; do
        _wait_pauses=$((_wait_pauses + 1)) _wait_counted=$_wait_seconds
        [ "${wait_clock:-}" != pauses ] || _wait_counted=$((_wait_pauses / 10))
        if [ $_wait_counted -ge "$_wait_limit" ]; then
            cat "$_wait_file" >&2
            fail "timed out after $_wait_seconds s waiting for $_wait_what"
        fi
        wait_pause "$_wait_what" $_wait_seconds
    done
    [ $_wait_seconds -lt 5 ] || echo "waited $_wait_seconds s for $_wait_what" >&2
}

_wait_attempt() {
    _wait_is_redirected=yes
    "$@" 9>&2 > "$_wait_file" 2>&1
    _wait_code=$? _wait_is_redirected=''
    _read_uptime
    _wait_seconds=$(((_uptime_ms - _wait_began_ms) / 1000))
    return $_wait_code
}

is_running() { kill -0 "$1" 2> /dev/null; } # is_running PID
has_ended() { ! is_running "$1"; }

# ---- the output of ubsctl ----------------------------------------------------------------------

field() { # field NAME: the first value of a JSON field, from standard input
    sed -n "s/.*\"$1\" *: *\"\{0,1\}\([^\",}]*\).*/\1/p" | sed -n 1p
}

export_metad() { # export_metad COMMAND...: exports the UBS_METAD that this `ubsctl dev status` prints
    UBS_METAD=$("$@" | sed -n 's/^export UBS_METAD=//p')
    [ -n "$UBS_METAD" ] || fail "\`$*\` did not print the addresses of metad"
    export UBS_METAD
}
