#!/bin/sh
# Both programs of the driver are killed repeatedly (UBS_TEST_KILLS), while one pod writes to its device and others
# start and stop. There must be no IO error and no wrong data, and every call must complete.
# vm: cluster build=ubs-csi-controller build=ubs-csi-node build=ubs-csi/play_kubernetes tool=blkid
# vm: file=tests/vm/guest/csi.sh:/usr/lib/ubs/csi.sh
# vm: limit=600
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh
. /usr/lib/ubs/csi.sh

stores=1 # two would take longer to start
new_cluster --metads 1
csi_up
kube claim busy 32 --block
busy=$said
kube up "$busy" a --block
ubs-verify write "$said" --journal /tmp/restarts.journal --fresh --rate 200 > /tmp/verify.out 2>&1 &
verify=$!

pods() { # claims, mounts and deletes volumes until it is stopped; every call is made twice
    export KUBE_TWICE=true
    _n=0
    while [ ! -e /tmp/enough ]; do
        _n=$((_n + 1))
        _id=$(play_kubernetes claim "c$_n" 16 2> /tmp/pods.err) || { cat /tmp/pods.err; return 1; }
        _path=$(play_kubernetes up "$_id" "p$_n" 2> /tmp/pods.err) || { cat /tmp/pods.err; return 1; }
        echo "$_n" > "$_path/file" || return 1
        play_kubernetes down "$_id" "p$_n" 2> /tmp/pods.err || { cat /tmp/pods.err; return 1; }
        play_kubernetes delete "$_id" 2> /tmp/pods.err || { cat /tmp/pods.err; return 1; }
    done
    echo "$_n pods came and went"
}
pods > /tmp/pods.out 2>&1 &
pods=$!
kills=${UBS_TEST_KILLS:-50}
say "$kills kills"
while [ "$kills" -gt 0 ]; do
    kills=$((kills - 1))
    sleep 1
    if [ $((kills % 2)) = 0 ]; then
        kill_now "$controller"
        controller_up
    else
        kill_now "$node"
        node_up
    fi
done
touch /tmp/enough
ends $pods 0 "pods that come and go: $(tail -n 3 /tmp/pods.out)"
cat /tmp/pods.out
kill -TERM $verify || { cat /tmp/verify.out; fail "the load ended before it was stopped"; }
ends $verify 0 "the load"
cat /tmp/verify.out
kube down "$busy" a
kube up "$busy" b --block
ubs-verify check "$said" --journal /tmp/restarts.journal > /tmp/verify.out || { cat /tmp/verify.out; fail "the pod's data"; }
kube down "$busy" b
kube delete "$busy"
wait_for 60 "all volumes to be deleted" no_volumes
csi_down
cluster_down
