# shellcheck shell=sh disable=SC2034
# Shared functions for guest scripts that run ubs-rescue. Source it after the prelude: `. /usr/lib/ubs/rescue.sh`.

# start_device NAME ARGUMENT...: runs `ubs-rescue ARGUMENT...` in the background until its device exists.
# Sets $device and its process ID, $server. The messages go to /tmp/NAME.log.
start_device() {
    _name=$1
    shift
    : > "/tmp/$_name.out"
    ubs-rescue "$@" > "/tmp/$_name.out" 2> "/tmp/$_name.log" &
    server=$!
    wait_for 120 "the device of ubs-rescue $*" has_started
    device=$(cat "/tmp/$_name.out")
    [ -b "$device" ] || { cat "/tmp/$_name.log"; fail "ubs-rescue $*"; }
}
has_started() { [ -s "/tmp/$_name.out" ] || ! kill -0 "$server"; }

# device_ends CODE: $server must exit with CODE, after it has deleted $device from the driver.
device_ends() {
    _code=0
    wait "$server" || _code=$?
    same "the exit code of ubs-rescue" "$1" "$_code"
    [ ! -e "$device" ] || fail "$device still exists"
    [ ! -e "/dev/ublkc${device#/dev/ublkb}" ] || fail "$device is still in the driver"
}

# exits_with CODE TEXT COMMAND...: COMMAND must exit with CODE, and print TEXT.
exits_with() {
    _wanted=$1 _text=$2 _code=0
    shift 2
    timeout 120 "$@" > /tmp/exits.out 2>&1 || _code=$?
    cat /tmp/exits.out
    same "the exit code of $*" "$_wanted" "$_code"
    grep -qF -- "$_text" /tmp/exits.out || fail "$* did not print '$_text'"
}

# checksums DIRECTORY: prints the name and checksum of every file.
checksums() { (cd "$1" && find . -type f | sort | xargs sha256sum); }
