#!/bin/sh
# A volume that a pod has written is never formatted, even if its first MiB is blank or its first block is unreadable.
# Staging fails, and no block of the volume changes.
# vm: cluster build=ubs-csi-controller build=ubs-csi-node build=ubs-csi/play_kubernetes tool=blkid
# vm: file=tests/vm/guest/csi.sh:/usr/lib/ubs/csi.sh
# vm: limit=300
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh
. /usr/lib/ubs/csi.sh

stores=1 # the test inspects the store's file
new_cluster --metads 1
csi_up
# written NAME: a volume of one replica that a pod has written; sets $volume.
written() {
    ubsctl volume create "$1" --size 32MiB --replicas 1 --wait
    volume=$(ubsctl volume show "$1" -o json | field id)
    kube up "$volume" a
    echo "data that must not be lost" > "$said/file"
    kube down "$volume" a
}
# by_hand NAME COMMAND...: runs the command with the volume's device in $dev.
by_hand() {
    attach "$1" dev
    _name=$1
    shift
    "$@" || fail "$*"
    ubsctl volume detach "$_name" --wait || fail "detach"
}
blank() { dd if=/dev/zero of=$dev bs=1M count=1 oflag=direct conv=fsync 2> /dev/null; }
# ext4 leaves the first KiB alone.
marked() { printf 'UNREADABLE-MARK' | dd of=$dev conv=notrunc,fsync 2> /dev/null; }
# stays NAME: staging must fail and change nothing.
stays() {
    ubsctl snapshot create "$1" before --timeout 60 || fail "snapshot"
    kube_refuses "e2fsck" up "$volume" b
    kube detach "$volume" ""
    ubsctl snapshot create "$1" after --timeout 60 || fail "snapshot"
    changed=$(ubsctl snapshot diff "$1@after" --since before -o name) || fail "diff"
    same "changed blocks" "" "$changed"
}

say "the first MiB is blank"
written blank
by_hand blank blank
stays blank

say "the first block cannot be read"
written unreadable
by_hand unreadable marked
ubsctl snapshot create unreadable first --timeout 60 || fail "snapshot"
for number in 1 2 3; do
    image=$dir/storaged$number/store.img
    ubsctl dev stop --dir $dir storaged$number > /dev/null
    # The journal precedes the data, and can hold the block too.
    at=$(LC_ALL=C grep -abo -F UNREADABLE-MARK $image | tail -n 1 | cut -d: -f1)
    [ -z "$at" ] || printf X | dd of=$image bs=1 seek=$((at + 100)) conv=notrunc,fsync 2> /dev/null
    ubsctl dev start --dir $dir storaged$number > /dev/null
done
cannot_read() { ! dd if=$dev of=/dev/null bs=4k count=1 iflag=direct 2> /dev/null; }
by_hand unreadable cannot_read
stays unreadable
grep -c Format /tmp/node.log | grep -qx 2 || { grep Format /tmp/node.log; fail "expected exactly the two new volumes to be formatted"; }
csi_down
cluster_down
