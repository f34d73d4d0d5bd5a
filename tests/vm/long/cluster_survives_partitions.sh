#!/bin/sh
# The network fails while all daemons keep running. Packets are dropped between the host and one storage server, first
# briefly and then for longer, and then between metad and all other daemons. Writes that do not need metad continue. A
# write that needs metad waits until metad is reachable again. The load must see no IO error and no wrong data, and at
# the end all replicas are identical.
# vm: build=metad build=storaged build=clientd build=ubsctl build=ubs-verify tool=tc module=cls_u32 module=sch_prio mem=3G limit=900 disk=4G,serial=cluster
# vm: file=tests/vm/guest/cluster.sh:/usr/lib/ubs/cluster.sh
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

new_cluster
modprobe -a sch_prio sch_netem cls_u32
# Packets in the fourth band are dropped. The band is empty until a filter is added.
tc qdisc add dev lo root handle 1: prio bands 4 priomap 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0
tc qdisc add dev lo parent 1:4 handle 40: netem loss 100%

# sever PORT...: drops all packets to and from these ports.
sever() {
    for _port in "$@"; do
        for _way in dport sport; do
            tc filter add dev lo parent 1: protocol ip u32 match ip $_way "$_port" 0xffff flowid 1:4
        done
    done
}
heal() { tc filter del dev lo parent 1:; }
port_of() { ubsctl dev status --dir $dir -o json | tr -d ' \n' | tr '{' '\n' | sed -n "s/.*\"name\":\"$1\".*/&/p" | field address | sed 's/.*://'; }

store=$(port_of storaged3)
metads="$(port_of metad1) $(port_of metad2) $(port_of metad3)"
say "storaged3 at port $store, metad at $metads"
[ -n "$store" ] && [ "$(echo $metads | wc -w)" = 3 ] || fail "no ports"

ubsctl volume create v1 --size 64MiB --replicas 3 --wait
attach v1 dev
ubs-verify run $dev --journal /tmp/j --fresh --rate 400 --depth 8 > /tmp/verify.out 2>&1 &
verify=$!
whole() { state_is v1 online; }
degraded() { state_is v1 degraded; }
moves "the start"

say "a storage server is briefly unreachable"
sever $store
sleep 1
heal
moves "a moment"
wait_for 90 "a fully replicated volume after the short partition" whole

say "the server is unreachable for longer"
sever $store
moves "the partition of storaged3"
wait_for 60 "a degraded volume" degraded
sleep 10
moves "ten seconds without storaged3"
heal
wait_for 120 "a fully replicated volume after the long partition" whole

say "metad is unreachable"
sever $metads
moves "the partition of metad"
sleep 5
moves "five seconds without metad"

say "storaged3 is unreachable too, and removing it from the in-sync set needs metad"
sever $store
_before=$(done_count)
stands() { _seen=$(done_count) && sleep 3 && [ "$_seen" = "$(done_count)" ]; }
wait_for 60 "writes that wait for metad" stands
kill -0 $verify || { cat /tmp/verify.out; fail "a write failed instead of waiting"; }
heal
sever $store
moves "metad is reachable again"
wait_for 60 "a volume without storaged3" degraded
heal
wait_for 120 "a fully replicated volume at the end" whole

say "final verification"
kill -TERM $verify
ends $verify 0 "the load"
cat /tmp/verify.out
ubsctl volume detach v1 --wait || fail "detach"
same_replicas v1
cluster_down
