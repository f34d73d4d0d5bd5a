#!/bin/sh
# kubelet never undoes a call that ended with a final error, so such a call must leave no mount and no LUKS mapping.
# Otherwise the volume could never be detached from its node. A read-only file system is mounted without being grown.
# vm: cluster build=ubs-csi-controller build=ubs-csi-node build=ubs-csi/play_kubernetes tool=blkid tool=cryptsetup
# vm: module=dm-crypt module=xts file=tests/vm/guest/csi.sh:/usr/lib/ubs/csi.sh
# vm: limit=600
# shellcheck disable=SC2034,SC2154 # cluster.sh reads $stores, and csi.sh sets $said
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh
. /usr/lib/ubs/csi.sh

modprobe xfs
modprobe -a ecb xts
modprobe dm-crypt
# The node plugin's resize2fs fails while /tmp/resize-fails exists.
mkdir -p /tmp/failing
cat > /tmp/failing/resize2fs << END
#!/bin/sh
[ ! -e /tmp/resize-fails ] || { echo "injected failure" >&2; exit 1; }
exec $(command -v resize2fs) "\$@"
END
chmod +x /tmp/failing/resize2fs
cheap_keys /tmp/failing
export PATH="/tmp/failing:$PATH"
stores=1
new_cluster --metads 1
csi_up
is_released() { ! grep -q "$1" /proc/mounts && ! grep -qs "$1" /sys/block/dm-*/dm/name; }
# finish VOLUME POD: the pod terminates, and its volume must leave the node.
finish() {
    kube down "$1" "$2"
    is_released "$1" || fail "volume $1 is still mounted or open"
    kube delete "$1"
}
# kubelet then is uncertain about every mount, and repeats its calls for the running pods.
restart_kubelet() { rm -r /var/lib/kubelet/records; }

for name in plain encrypted; do
    [ $name = plain ] || export KUBE_KEY=secret-passphrase
    say "$name: staging fails after the mount"
    kube claim $name 64
    volume=$said
    touch /tmp/resize-fails
    kube_refuses "^Internal: .*injected failure" up "$volume" a
    is_released "$volume" || fail "a final error has left the volume mounted or open"

    say "$name: staging and publishing fail for a running pod"
    rm /tmp/resize-fails
    kube up "$volume" a
    path=$said
    touch /tmp/resize-fails
    restart_kubelet
    kube_refuses "^Aborted: .*injected failure" up "$volume" a
    kube_refuses "^Aborted: .*injected failure" up "$volume" a --staged
    (KUBE_KEY=''; export KUBE_KEY; kube_refuses "^Aborted: .*is empty" up "$volume" a) || exit 1
    rm /tmp/resize-fails
    grep -q " $path " /proc/mounts || fail "the pod has lost its volume"
    finish "$volume" a
done
unset KUBE_KEY

say "a volume that has grown is mounted read-only"
kube claim small 320
small=$said
kube up "$small" a --fs xfs
echo kept > "$said/file"
kube down "$small" a
kube claim large 400 --from "$small"
large=$said
export KUBE_MOUNT_OPTIONS=ro KUBE_RETRY_S=30
kube up "$large" a --fs xfs
same "the file" kept "$(cat "$said/file")"
refuses "a write" touch "$said/new"
kube_refuses "^FailedPrecondition: .*read-only" grow "$large" a 400
unset KUBE_MOUNT_OPTIONS KUBE_RETRY_S
kube down "$large" a

say "a volume grows while its pod has it read-only"
kube up "$large" a --fs xfs --read-only
path=$said
before=$(size_of "$path")
kube grow "$large" a 480
[ "$(size_of "$path")" -gt $((before + 50)) ] || fail "the file system has not grown"
finish "$large" a
kube delete "$small"

wait_for 60 "all volumes to be deleted" no_volumes
csi_down
cluster_down
