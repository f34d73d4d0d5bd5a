#!/usr/bin/env bash
# A volume and its two clones move to another pool while fio verifies them, and the leader of metad is killed.
. tests/drills/shared_cluster/common.sh
# At this rate the move outlasts the leader.
export UBS_CLIENTD__VOLUME__RESILVER_BYTES_PER_S_MAX=$((4 << 20))
create_pools
import_random data --stride 3
ubsctl snapshot create data@base --timeout 300
for clone in data1 data2; do ubsctl snapshot clone data@base $clone --wait; done
expect_pool default data
check_pools "before the change"

is_moving() { [ ! -e "$work/moved" ] && kill -0 $$; }
verify() { # verify VOLUME URI: each round has its own pattern, so that stale data is detected
    local round=0
    while is_moving; do
        round=$((round + 1))
        fio --thread --name="$1" --ioengine=nbd --uri="$2" --rw=randwrite --bs=16k --size=4M --iodepth=4 --rate_iops=100 \
            --verify=pattern --verify_pattern="\"$1-$round\"%o" --verify_fatal=1 --aux-path="$work" --eta=never > "$work/$1.fio"
        touch "$work/$1.verified"
    done
}
# Each slice has all the data of its volume, so its in-sync servers are its independent replicas.
sample_redundancy() {
    while is_moving; do
        query '[.items[] | [.slices[] | select(.inSync) | .server] | unique | length] | min' volume ls \
            >> "$work/redundancy" || echo "metad did not answer"
        sleep 0.2
    done
}
for volume in data data1 data2; do
    uri=$(attach $volume)
    verify $volume "$uri" &
    background+=" $!"
done
for volume in data data1 data2; do wait_for 120 "the load on $volume" test -e "$work/$volume.verified"; done
sample_redundancy &
background+=" $!"

say "the pool changes, and the leader is killed"
leader=metad$(ubsctl meta members | awk '$4 == "leader" { print $1 }')
ubsctl volume set data --pool hdd
wait_for 60 "the first move" query 'any(.slices[]; .joining)' volume show data
dev kill "$leader"
wait_for 60 "a new leader that continues the change" query .changingPool volume show data
dev start "$leader"
wait_for 600 "the end of the change" query 'all(.items[]; .changingPool | not)' volume ls
expect_pool hdd data
check_pools "after the change"
touch "$work/moved"
wait_for_background
fewest=$(sort -n "$work/redundancy" | head -n 1)
[ "$fewest" = 3 ] || fail "a volume had in-sync replicas on only $fewest servers"

say "the replicas are identical, and have the data that fio did not overwrite"
for volume in data data1 data2; do
    ubsctl snapshot create $volume@end --timeout 300
    ubsctl snapshot compare $volume@end
    ubsctl volume detach $volume --wait --timeout 300
    ubsctl volume export $volume --to - --timeout 120 | cmp -i 4M - "$work/data.img" || fail "$volume has other data"
done
ubsctl meta fsck
echo "three volumes changed their pool, and were in sync on three servers in all $(wc -l < "$work/redundancy") samples"
