#!/bin/sh
# The init process of the test guest.
export PATH=/usr/bin:/usr/sbin HOME=/root LC_ALL=C
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mkdir -p /dev/pts /dev/shm
mount -t devpts pts /dev/pts
mount -t tmpfs tmp /dev/shm
mount -t tmpfs tmp /tmp
mount -t tmpfs run /run
mount -t debugfs debug /sys/kernel/debug
mkdir -p /run/netns
hostname guest
ip link set lo up
echo 60 > /proc/sys/kernel/hung_task_timeout_secs
ulimit -l unlimited
ulimit -n 65536
exec /usr/lib/ubs/agent.sh
