# Shared functions for guest scripts. Source it first: `. /usr/lib/ubs/prelude.sh`.
set -eu
# An emulated processor is 10 to 20 times slower than a real one. With the default timers, three idle members of metad
# use half of one, and elections time out under load.
export UBS_DEV_HEARTBEAT_MS=2000

say() { printf '== %s\n' "$*"; }
fail() { printf 'FAILED: %s\n' "$*"; exit 1; }

# wait_for SECONDS WHAT COMMAND...: poll COMMAND until it succeeds.
wait_for() {
    _left=$(($1 * 10)) _what=$2
    shift 2
    while ! "$@" > /dev/null 2>&1; do
        _left=$((_left - 1))
        [ "$_left" -gt 0 ] || fail "timed out waiting for $_what"
        sleep 0.1
    done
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

# same WHAT EXPECTED ACTUAL
same() { [ "$2" = "$3" ] || fail "$1: expected '$2', got '$3'"; }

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
fio_verify() {
    _target=$1 _size=$2
    shift 2
    fio --name=verify --filename="$_target" --size="$_size" --rw=randwrite --bs=4k --direct=1 \
        --ioengine=libaio --iodepth=16 --verify=crc32c --verify_fatal=1 --do_verify=1 \
        --randseed=7 --output-format=normal --eta=never "$@" > /tmp/fio.out 2>&1 \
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
