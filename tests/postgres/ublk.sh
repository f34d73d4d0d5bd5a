# shellcheck shell=sh
# Sourced by scenario.sh: the block device of a volume that is attached through ublk.

open_device() { # open_device ADDRESS: sets $device
    device=$1
    case $device in
        /dev/ublkb*) ;;
        *) fail "expected a ublk device, but the volume is attached as '$device'" ;;
    esac
}
close_device() { :; }
# Requests wait while clientd is down, and an unmount would wait with them.
unblock_device() { dev start clientd; }
