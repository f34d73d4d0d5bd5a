# Shared functions for guest scripts. Source it first: `. /usr/lib/ubs/prelude.sh`.
set -eu
. /usr/lib/ubs/lib.sh
# An emulated processor is 10 to 20 times slower than a real one. With the default timers, three idle members of metad
# use half of one, and elections time out under load.
export UBS_DEV_HEARTBEAT_MS=2000
# For the same reason, the time that a polled command takes does not count towards a timeout.
wait_clock=pauses
wait_output=/tmp/waits.out
# Such a wait can outlast the limit of its script, so it reports itself.
# shellcheck disable=SC2154 # wait_for sets the counter
wait_pause() {
    [ $((_wait_pauses % 100)) != 0 ] || echo "still waiting for $1 after $2 s" >&2
    sleep 0.1
}

# load_block_driver: loads ublk, or NBD if the kernel has no ublk or UBS_TEST_DRIVER=nbd. Sets $device_prefix.
load_block_driver() {
    device_prefix=ublkb
    if [ "${UBS_TEST_DRIVER:-}" != nbd ] && grep -q /ublk_drv.ko "/lib/modules/$(uname -r)/modules.dep"; then
        modprobe ublk_drv
    else
        modprobe nbd
        device_prefix=nbd
        export UBS_CLIENTD__NBD__DEVICES=true UBS_CLIENTD__UBLK__ENABLED=false
    fi
}

# refuses WHAT COMMAND...: COMMAND must fail.
refuses() {
    _what=$1
    shift
    if "$@" > /tmp/refuses.out 2>&1; then fail "$_what was accepted"; fi
}

# nvme_of NQN: the /dev/nvmeXnY of the first namespace of a connected subsystem.
nvme_of() {
    for _ns in /sys/class/nvme-subsystem/nvme-subsys*; do
        [ "$(cat "$_ns/subsysnqn" 2> /dev/null)" = "$1" ] || continue
        for _dev in "$_ns"/nvme*n*; do
            _name=${_dev##*/}
            case $_name in *c[0-9]*n*) continue ;; esac
            [ -b "/dev/$_name" ] && { echo "/dev/$_name"; return 0; }
        done
    done
    return 1
}

# fio_verify FILE-OR-DEVICE SIZE [MORE FIO OPTIONS...]: random writes, read back and compared.
# With a repeatable order, fio would accept the data of an earlier call.
fio_verify() {
    _target=$1 _size=$2
    shift 2
    fio --name=verify --filename="$_target" --size="$_size" --rw=randwrite --bs=4k --direct=1 \
        --ioengine=libaio --iodepth=16 --verify=crc32c --verify_fatal=1 --do_verify=1 \
        --randrepeat=0 --output-format=normal --eta=never "$@" > /tmp/fio.out 2>&1 \
        || { cat /tmp/fio.out; fail "fio --verify on $_target"; }
    grep -E 'IOPS=|err=' /tmp/fio.out
}

# cut_the_power: the last command of a part that ends with `# vm: cut`. The machine is killed without a shutdown.
cut_the_power() {
    printf '\n@cut\n'
    sleep 600
    fail "the power is still on"
}

# reboot_in_order: like cut_the_power, but the machine stops its services, unmounts its file systems and reboots.
reboot_in_order() {
    printf '\n@reboot\n'
    systemctl reboot
    sleep 600
    fail "the machine did not reboot"
}
