#!/bin/sh
# The first process of a node. It starts in new namespaces, builds the node's file systems, and runs containerd and
# kubelet. node.py has prepared the directories.
#   node_init.sh NAME ROOT MEMORY DISK SHARED LOGS KUBELET LOOP_DEVICE...
set -eu
name=$1 lower=$2 memory=$3 disk=$4 shared=$5 logs=$6 kubelet=$7
shift 7

bind() { # bind SOURCE PATH_IN_THE_NODE
    if [ -d "$1" ]; then mkdir -p "$root$2"; else touch "$root$2"; fi
    mount --bind "$1" "$root$2"
}

root=$memory/root
mkdir -p "$memory/upper/usr/lib/modules" "$root" "$memory/work" "$memory/containerd" "$disk/containerd"
mount -t overlay overlay -o "lowerdir=$lower,upperdir=$memory/upper,workdir=$memory/work" "$root"
bind "$disk" /var/lib
bind "$memory/containerd" /var/lib/containerd
bind "$memory/run" /run
bind "$shared" /shared
bind "$logs" /var/log
bind "$kubelet" /usr/bin/kubelet

# The node sees no block device of the machine, except the loop devices that were created for it.
mount -t tmpfs -o mode=755 dev "$root/dev"
for device in /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty "$@"; do
    cp --archive "$device" "$root$device"
done
mkdir "$root/dev/shm"
ln -s /proc/self/fd "$root/dev/fd"
ln -s null "$root/dev/kmsg"

# The sysctls are read-only, except those of the node's network. kubelet finds the values that it wants in plain files.
mount -t proc proc "$root/proc"
bind "$root/proc/sys/net" /proc/sys/net
mount --rbind "$root/proc/sys" "$root/proc/sys"
mount -o remount,bind,ro "$root/proc/sys"
(cd "$memory/sysctls" && find . -type f) | while read -r sysctl; do
    mount --bind "$memory/sysctls/$sysctl" "$root/proc/sys/$sysctl"
done
echo 1 > "$root/proc/sys/net/ipv4/ip_forward"
echo "$name" > /proc/sys/kernel/hostname
mount -t sysfs -o ro sysfs "$root/sys"
mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"

cd "$root"
pivot_root . .
hash -r
umount --lazy .
cd /
mount --make-rshared /

export PATH=/usr/sbin:/usr/bin
containerd >> /var/log/containerd.log 2>&1 &
if [ ! -e /var/lib/containerd/imported ]; then
    for archive in /shared/images/*.tar; do
        ctr --connect-timeout 60s --namespace k8s.io images import "$archive"
    done
    touch /var/lib/containerd/imported
fi
# kubelet exits if containerd is still loading its state. A service manager would restart it too.
for _ in $(seq 20); do
    kubelet --config /etc/kubelet.json --kubeconfig /shared/credentials/kubeconfig --node-ip "$(cat /etc/address)" \
        >> /var/log/kubelet.log 2>&1 || sleep 2
done
