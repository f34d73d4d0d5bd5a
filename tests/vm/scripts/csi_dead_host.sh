#!/bin/sh
# A host stops responding under load. Kubernetes detaches its volume, and seconds later a pod on another host has the
# volume with all flushed data. When the old host returns, its writes are refused.
# vm: cluster build=ubs-csi-controller build=ubs-csi-node build=ubs-csi/play_kubernetes tool=blkid
# vm: file=tests/vm/guest/csi.sh:/usr/lib/ubs/csi.sh
# vm: limit=400
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh
. /usr/lib/ubs/csi.sh

stores=1 # two would take longer to start
new_cluster --metads 1
csi_up
here=$node
# metad suspects a host 12 s after its last report. With the default interval, that can be 7 s after the host stops.
export UBS_CLIENTD__REPORT_INTERVAL_MS=1000
second_host other
unset UBS_CLIENTD__REPORT_INTERVAL_MS
other=$second
wait_for 60 "the second host's socket" test -S $dir/other/run/host.sock
node_up other
there=$node
wait_for 60 "the second node program" test -S /run/other.sock

kube claim data 64 --block
volume=$said
export KUBE_NODE=/run/other.sock
kube up "$volume" a --block
old=$said
ubs-verify write "$old" --journal /tmp/j --fresh --depth 8 --rate 300 --flush-every 40 --errors-max 40 > /tmp/verify-old.out 2>&1 &
load=$!
some_writes() { [ "$(awk '/ublkb|nbd/ {n += $8} END {print n + 0}' /proc/diskstats)" -gt 300 ]; }
wait_for 60 "load" some_writes
export KUBE_NODE=/run/clientd.sock
kube_refuses other up "$volume" b --block

say "the host stops responding"
kill -STOP "$other"
begun=$(cut -d. -f1 /proc/uptime)
kube detach "$volume" other
taken=$(cut -d. -f1 /proc/uptime)
kube up "$volume" b --block
new=$said
say "detached after $((taken - begun)) s, attached to the other host $(($(cut -d. -f1 /proc/uptime) - taken)) s later"
[ $((taken - begun)) -ge 8 ] || fail "the volume was detached from a host that had reported recently"
ubs-verify check "$new" --journal /tmp/j --since unclean > /tmp/verify.out || { cat /tmp/verify.out; fail "flushed data is gone"; }
cat /tmp/verify.out

say "the old host resumes"
kill -CONT "$other"
ends $load 3 "the old host's load: IO errors"
ubs-verify check "$new" --journal /tmp/j > /tmp/verify.out || { cat /tmp/verify.out; fail "a write from the old host was accepted"; }
# kubelet ends the old pod. Its mount would otherwise refer to the next device with the same number.
export KUBE_NODE=/run/other.sock
kube down "$volume" a --staged
! mount | grep -q " $old " || fail "the old pod's device is still mounted"
export KUBE_NODE=/run/clientd.sock
kube down "$volume" b
kube delete "$volume"
kill_now "$there"
node=$here
kill -TERM "$other"
wait "$other" || fail "the second clientd did not exit cleanly"
csi_down
cluster_down
