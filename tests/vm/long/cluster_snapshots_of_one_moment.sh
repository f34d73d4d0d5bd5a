#!/bin/sh
# Two volumes on different hosts are written alternately, one block at a time. A group snapshot must be
# crash-consistent: the first volume is ahead of the second by at most the block in flight. Two separate snapshots are
# not consistent, which shows that this load can detect the difference. A storage server is killed during the test. Two
# clientd processes on one machine act as the two hosts.
# vm: build=metad build=storaged build=clientd build=ubsctl build=ubs-verify tool=cmp mem=3G limit=600 disk=4G,serial=cluster
# vm: file=tests/vm/guest/cluster.sh:/usr/lib/ubs/cluster.sh
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

new_cluster
second_host other
wait_for 60 "the second host" sh -c "ubsctl host ls | grep -q other"
ubsctl volume create one --size 64MiB --replicas 3 --wait
ubsctl volume create two --size 64MiB --replicas 3 --wait
attach one dev
first=$dev
attach two other
fio --name=turns --filename=$first:$dev --file_service_type=roundrobin:1 --rw=write --bs=4k --direct=1 --ioengine=psync \
    --rate_iops=500 --buffer_pattern=0x5a --time_based --runtime=1000 --eta=never > /tmp/fio.out 2>&1 &
verify=$!
moves "the start"

# written VOLUME@SNAPSHOT: sets $blocks to the number of written blocks, and checks that only zeroes follow them.
bytes_max=67108864
head -c $bytes_max /dev/zero | tr '\0' Z > /tmp/all
written() {
    rm -f /tmp/image
    ubsctl snapshot export "$1" | ubsctl snapshot import --to /tmp/image > /dev/null || fail "export of $1"
    _bytes=$(cmp /tmp/image /tmp/all | sed -n 's/.* differ: [a-z]* \([0-9]*\),.*/\1/p')
    [ -n "$_bytes" ] || fail "$1 is full: the load was too quick"
    _bytes=$((_bytes - 1))
    blocks=$((_bytes / 4096))
    cmp --ignore-initial=$_bytes:0 --bytes=$((bytes_max - _bytes)) /tmp/image /dev/zero || fail "$1 has data after block $blocks"
}
whole() { state_is one online && state_is two online; }

for name in a b c d e f; do
    [ $name != c ] || ubsctl dev kill --dir $dir storaged2 > /dev/null
    moves "the start of round $name"
    ubsctl snapshot create one,two $name --timeout 60 > /tmp/snap.out || { cat /tmp/snap.out; ubsctl events | tail; fail "snapshots $name"; }
    [ $name != d ] || ubsctl dev start --dir $dir storaged2 > /dev/null
done
ubsctl snapshot create one z --timeout 60 > /dev/null || fail "snapshot of one"
ubsctl snapshot create two z --timeout 60 > /dev/null || fail "snapshot of two"
kill -TERM $verify
wait $verify || true
grep -q 'err= 0' /tmp/fio.out || { cat /tmp/fio.out; fail "fio saw errors"; }

before=0
for name in a b c d e f; do
    written one@$name
    one=$blocks
    written two@$name
    two=$blocks
    say "snapshots $name: $one and $two blocks"
    [ $((one - two)) = 0 ] || [ $((one - two)) = 1 ] || fail "the snapshots are not consistent with each other"
    [ "$one" -gt $before ] || fail "nothing was written since the previous snapshot"
    before=$one
done
written one@z
one=$blocks
written two@z
two=$blocks
say "separate snapshots: $one and $two blocks"
[ $((two - one)) -gt 1 ] || fail "this load cannot distinguish a group snapshot from separate snapshots"

wait_for 90 "fully replicated volumes" whole
ubsctl volume detach one --wait || fail "detach"
ubsctl volume detach two --wait || fail "detach"
same_replicas one two
kill -TERM $second
wait $second || fail "the second clientd did not exit cleanly"
cluster_down
