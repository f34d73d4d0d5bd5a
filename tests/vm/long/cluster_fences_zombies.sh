#!/bin/sh
# A host is suspended during writes, loses its volume to another host, and resumes. The stores refuse its writes, its
# device fails, and the new holder's data is intact. Then the new holder is killed during writes and stays offline. The
# next holder finds all flushed data, and after it detaches, the replicas are identical. Two clientd processes on one
# machine act as the two hosts.
# vm: build=metad build=storaged build=clientd build=ubsctl build=ubs-verify mem=3G limit=600 disk=4G,serial=cluster
# vm: file=tests/vm/guest/cluster.sh:/usr/lib/ubs/cluster.sh
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

new_cluster
second_host other
other=$second
wait_for 60 "the second host" sh -c "ubsctl host ls | grep -q other"
# The connections must outlast the suspension, so that the first commands from the resumed host are writes.
printf '[paths]\ncommand_deadline_ms = 600000\nkeep_alive_ms = 600000\n' >> $dir/clientd.toml
ubsctl dev stop --dir $dir clientd > /dev/null
ubsctl dev start --dir $dir clientd > /dev/null
ubsctl volume create v1 --size 64MiB --replicas 3 --wait
faults() { # the number of commands that the stores have answered with a fault
    for _one in 1 2 3; do
        wget -q -O - "http://$(sed -n 's/^metrics_listen = "\(.*\)"/\1/p' $dir/storaged$_one.toml)/metrics"
    done | awk '/^ubs_store_events_total.*kind="faults"/ {n += $NF; stores++} END {print n; exit stores != 6}'
}

attach v1 dev
zombie_dev=$dev
zombie=$(pid_of clientd)
ubs-verify write $dev --journal /tmp/j --fresh --depth 8 --rate 500 --errors-max 40 > /tmp/verify-zombie.out 2>&1 &
zombie_load=$!
writes() { awk '{print $5}' /sys/block/${1##*/}/stat; }
some_writes() { [ "$(writes "$1")" -gt "$2" ]; }
wait_for 60 "load" some_writes $dev 300

say "the host is suspended under load, and its volume moves to another host"
kill -STOP "$zombie"
ubsctl volume force-detach v1 --yes
attach v1 other
new_dev=$dev
[ "$new_dev" != "$zombie_dev" ] || fail "the same device: $new_dev"
before=$(faults) || fail "metrics of the stores"
ubs-verify run $new_dev --journal /tmp/j --since unclean --depth 8 --rate 500 --seed 2 --ops 1500 > /tmp/verify-holder.out 2>&1 &
holder_load=$!
wait_for 60 "load of the new holder" some_writes $new_dev 100

say "the zombie wakes up"
kill -CONT "$zombie"
ends $zombie_load 3 "the zombie's load: IO errors"
cat /tmp/verify-zombie.out
after=$(faults) || fail "metrics of the stores"
say "commands that the stores have refused: $((after - before))"
[ "$after" -gt "$before" ] || fail "no store has refused anything"
ends $holder_load 0 "the new holder's load"
cat /tmp/verify-holder.out
ubs-verify check $new_dev --journal /tmp/j > /tmp/verify-check.out || { cat /tmp/verify-check.out; fail "the new holder's data is not intact"; }

say "the holder is killed during writes, and its volume moves back"
ubs-verify write $new_dev --journal /tmp/j --depth 8 --rate 500 --seed 3 --flush-every 40 > /tmp/verify-killed.out 2>&1 &
killed_load=$!
before=$(writes $new_dev)
wait_for 60 "load" some_writes $new_dev $((before + 300))
kill -9 $other
wait $other 2> /dev/null || true
ubsctl volume force-detach v1 --yes
attach v1 dev
ubs-verify check $dev --journal /tmp/j --since unclean > /tmp/verify-check.out || { cat /tmp/verify-check.out; fail "flushed data is gone"; }
cat /tmp/verify-check.out
ubs-verify run $dev --journal /tmp/j --ops 300 --seed 4 > /tmp/verify-after.out || { cat /tmp/verify-after.out; fail "after the reconciliation"; }
ubsctl volume detach v1 --wait || fail "detach"
same_replicas v1

say "the killed host restarts and removes its stale device"
for one in 1 2 3; do ubsctl dev start --dir $dir storaged$one > /dev/null; done
second_host other
other=$second
ends $killed_load 3 "the load on the killed host's device"
kill -TERM $other
wait $other || fail "the second clientd did not exit cleanly"
cluster_down
