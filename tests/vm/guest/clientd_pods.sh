# shellcheck shell=sh
# The functions that the parts of long/clientd_pod_shutdown.sh share.
# Each of the three hosts has a clientd and an encrypted volume, and is named after what stops that clientd.
# shellcheck disable=SC2034
hosts="kubelet scope leftover"
export UBS_METAD=127.0.0.1:7700

show_logs() {
    journalctl --no-pager --lines=60 --output=short-monotonic
    tail -n 25 /var/tmp/clientd-*.log
}

# start_container HOST COMMAND...: runs COMMAND in a scope and a mount namespace, without systemd's programs, as a
# container with the node's PID namespace does. systemd stops only the scopes of the host `scope`, and does so before it
# stops storaged. Sets $container to the process ID.
start_container() {
    _is_stopped=no
    [ "$1" != scope ] || _is_stopped=yes
    shift
    systemd-run --quiet --scope --property=DefaultDependencies=$_is_stopped --property=After=storaged.service \
        unshare --mount sh -ec 'mount --bind /dev/null /usr/bin/systemctl; mount --bind /dev/null /usr/bin/busctl; exec "$@"' - "$@" &
    container=$!
}

start_clientd() { # start_clientd HOST
    start_container "$1" clientd --config "/etc/ublkstor/$1.toml" >> "/var/tmp/clientd-$1.log" 2>&1
    echo $container > "/run/clientd-$1.pid"
}

stop_clientd() { # stop_clientd HOST
    read -r _pid < "/run/clientd-$1.pid"
    kill "$_pid"
    wait_for 60 "the clientd of $1 to exit" has_exited "$_pid"
}
has_exited() { ! grep -qs '^State:.[^Z]' "/proc/$1/status"; }

# open_volume HOST: attaches the host's volume, and maps it to /dev/mapper/HOST.
open_volume() {
    wait_for 120 "the attach of $1" ubsctl volume attach "$1" --on "$1" --wait --timeout 60
    _device=$(ubsctl volume show "$1" -o json | field device)
    wait_for 60 "the device of $1" dd if="$_device" of=/dev/null count=1
    cryptsetup open --type plain --cipher aes-xts-plain64 --key-size 256 --key-file /var/tmp/key "$_device" "$1"
    mkdir -p "/mnt/$1"
}
