#!/bin/sh
# Runs the scripts that the host sends.
#
# Host to guest:  RUN <nonce> <script bytes> <limit s>\n<script>
# Guest to host:  READY\n, then per script its output and
#                 \n@<nonce> rc=<code> log=<bytes>\n<kernel log since the last script>
mkdir -p /dev/disk/by-serial /dev/virtio-ports
for disk in /sys/block/nvme*; do
    serial=$(tr -d ' ' < "$disk/device/serial")
    ln -sf "/dev/${disk##*/}" "/dev/disk/by-serial/$serial"
done

# Older kernels have the drivers of the ports as modules, and a port gets its name a moment after it appears.
modprobe -qa virtio_pci virtio_console
for _ in $(seq 300); do
    named=yes
    for at in /sys/class/virtio-ports/*; do [ -e "$at/name" ] || named=; done
    [ -z "$named" ] || break
    sleep 0.1
done
for name in /sys/class/virtio-ports/*/name; do
    at=${name%/name}
    at=/dev/${at##*/}
    if [ "$(cat "$name")" = ubs.ctl ]; then port=$at; else ln -sf "$at" "/dev/virtio-ports/$(cat "$name")"; fi
done
exec 3<> "$port"

# Kill every process that the script started, so that the next script finds an idle machine.
run() {
    limit=$1
    cd /root
    setsid /bin/sh /tmp/script < /dev/null >&3 2>&1 3>&- &
    script=$!
    (
        exec 3>&-
        sleep "$limit"
        echo "guest: script passed its limit of $limit s; blocked tasks go to the kernel log" > /dev/kmsg
        echo w > /proc/sysrq-trigger
        touch /run/limit-passed
        kill -9 "-$script"
    ) &
    guard=$!
    wait "$script"
    rc=$?
    kill -9 "$guard" 2> /dev/null
    wait "$guard" 2> /dev/null
    [ -e /run/limit-passed ] && rc=124
    rm -f /run/limit-passed
    kill -9 "-$script" 2> /dev/null
    return "$rc"
}

dmesg -c > /dev/null
printf 'READY\n' >&3
while read -r verb nonce bytes limit <&3; do
    [ "$verb" = RUN ] || continue
    head -c "$bytes" <&3 > /tmp/script
    run "$limit"
    rc=$?
    dmesg -c > /tmp/dmesg
    printf '\n@%s rc=%d log=%d\n' "$nonce" "$rc" "$(stat -c %s /tmp/dmesg)" >&3
    cat /tmp/dmesg >&3
done
poweroff -f
