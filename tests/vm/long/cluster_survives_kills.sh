#!/bin/sh
# Randomly chosen daemons are killed with SIGKILL, one at a time, under a load that verifies every block. The load must
# see no IO error and no wrong data. Then each daemon is restarted cleanly, while fio --verify also runs on a second
# volume. Then the target of a resilver is killed repeatedly before the resilver can finish. At the end, all replicas
# are identical.
# UBS_TEST_KILLS: the number of rounds. UBS_TEST_SEED: selects the daemons.
# vm: build=metad build=storaged build=clientd build=ubsctl build=ubs-verify mem=3G limit=1800 disk=4G,serial=cluster
# vm: file=tests/vm/guest/cluster.sh:/usr/lib/ubs/cluster.sh
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

kills=${UBS_TEST_KILLS:-20}
seed=${UBS_TEST_SEED:-$(date +%s)}
say "seed $seed, $kills kills (UBS_TEST_SEED, UBS_TEST_KILLS)"
new_cluster
ubsctl volume create v1 --size 64MiB --replicas 3 --wait
attach v1 dev
ubs-verify run $dev --journal /tmp/j --fresh --rate 400 --depth 8 > /tmp/verify.out 2>&1 &
verify=$!
whole() { state_is v1 online; }
moves "the start"

begin=$(cut -d. -f1 /proc/uptime)
since() { echo $(($(cut -d. -f1 /proc/uptime) - begin)); }
round=0
# Shuffled, so that every daemon is killed once before any is killed again.
for daemon in $(awk -v seed="$seed" -v n="$kills" 'BEGIN {
    srand(seed)
    while (n-- > 0) {
        if (!left) left = split("storaged1 storaged2 storaged3 clientd metad1 metad2 metad3", d, " ")
        at = 1 + int(left * rand())
        print d[at]
        d[at] = d[left--]
    } }'); do
    round=$((round + 1))
    say "$(since) s: round $round of $kills, kill -9 $daemon"
    ubsctl dev kill --dir $dir $daemon > /dev/null
    case $daemon in clientd) ;; *) moves "round $round, $daemon killed" ;; esac
    ubsctl dev start --dir $dir $daemon > /dev/null
    moves "round $round, $daemon started"
    wait_for 90 "a fully replicated volume after round $round ($daemon)" whole
done

say "$(since) s: a rolling restart of everything, with fio on another volume"
ubsctl volume create v2 --size 4MiB --replicas 3 --wait
main=$dev
attach v2 dev
passes() { # each pass rewrites all data and reads it back
    until [ -e /tmp/restarted ]; do
        fio_verify "$1" 4M --rate_iops=400
    done
}
passes $dev > /tmp/verify-fio.out 2>&1 &
fio=$!
dev=$main
all_whole() { whole && state_is v2 online; }
for daemon in storaged1 storaged2 storaged3 clientd metad1 metad2 metad3; do
    ubsctl dev stop --dir $dir $daemon > /dev/null
    ubsctl dev start --dir $dir $daemon > /dev/null
    moves "the restart of $daemon"
    wait_for 90 "fully replicated volumes after the restart of $daemon" all_whole
done
touch /tmp/restarted
ends $fio 0 "fio"
cat /tmp/verify-fio.out
ubsctl volume detach v2 --wait || fail "detach of v2"

say "$(since) s: the target of a resilver is killed repeatedly"
limit() { # limit BYTES: sets the resilver rate per second, starting with the next clientd
    sed -i '/^\[volume\]/,$d' $dir/clientd.toml
    printf '[volume]\nresilver_bytes_per_s_max = %s\n' "$1" >> $dir/clientd.toml
    ubsctl dev stop --dir $dir clientd > /dev/null
    ubsctl dev start --dir $dir clientd > /dev/null
    moves "a clientd that resilvers $1 bytes per second"
}
resilver_is() { ubsctl resilver ls | grep '^v1 ' | head -n 1 | grep -q " $1 "; } # the newest
limit 131072
ubsctl dev kill --dir $dir storaged2 > /dev/null
moves "storaged2 killed"
for again in 1 2 3; do
    ubsctl dev start --dir $dir storaged2 > /dev/null
    wait_for 60 "the beginning of resilver $again" resilver_is running
    ubsctl dev kill --dir $dir storaged2 > /dev/null
    moves "kill $again of the target"
    wait_for 60 "the end of resilver $again" resilver_is failed
done
ubsctl dev start --dir $dir storaged2 > /dev/null
limit 0
wait_for 120 "a fully replicated volume" whole

say "$(since) s: final verification"
kill -TERM $verify
ends $verify 0 "the load"
cat /tmp/verify.out
ubsctl volume detach v1 --wait || fail "detach"
same_replicas v1 v2
cluster_down
