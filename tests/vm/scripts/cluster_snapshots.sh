#!/bin/sh
# Tests snapshots of a volume while fio verifies it:
# - No snapshot causes an IO error, and the replicas of a snapshot are identical.
# - A server that was offline receives the snapshot that it missed. A snapshot of a detached volume completes.
# - Deleting snapshots in any order frees the predicted space.
# - A full and an incremental export reproduce the device's data, also while a server is offline.
# - A view has the data of its snapshot, and survives a kill of clientd.
# - A clone starts from its snapshot, diverges from its parent, and retains the data it needs of a deleted snapshot.
# - A rollback restores a snapshot's data, and a rollback to the preserved snapshot undoes it.
# At the end, all replicas are identical.
# vm: cluster limit=1200
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

new_cluster
ubsctl volume create v1 --size 32MiB --replicas 3 --wait
attach v1 dev

whole() { state_is v1 online; }
snap() { # snap NAME: takes a snapshot under load, and prints how long it took
    _begin=$(uptime_ms)
    ubsctl snapshot create v1 "$1" --timeout 60 > /tmp/snap.out || { cat /tmp/snap.out; ubsctl volume explain v1; fail "snapshot $1"; }
    say "snapshot $1 took $(($(uptime_ms) - _begin)) ms"
}

say "the whole volume is written once"
fio --name=fill --filename=$dev --size=32M --rw=write --bs=128k --direct=1 --ioengine=libaio --iodepth=4 --eta=never > /tmp/fill.out 2>&1 \
    || { cat /tmp/fill.out; fail "fill"; }
full() { [ "$(reported)" -ge $((3 * 32 * 1024 * 1024)) ]; }
wait_for 60 "the report of 3 x 32 MiB" full
count_used
plain=$used

say "snapshots under fio"
fio --name=v --filename=$dev --size=32M --rw=randwrite --bs=4k --direct=1 --ioengine=libaio --iodepth=8 --rate_iops=600 \
    --verify=crc32c --verify_fatal=1 --verify_backlog=256 --loops=1000000 --trigger-file=/tmp/stop --randseed=5 \
    --eta=never > /tmp/verify.out 2>&1 &
fio=$!
sleep 2
snap a
sleep 2
snap b
refuses "a second snapshot of that name" ubsctl snapshot create v1 b
ubsctl snapshot compare v1@b || fail "comparison of the replicas of a snapshot"
ubsctl dev kill --dir $dir storaged2 > /dev/null
sleep 3
snap c
ubsctl dev start --dir $dir storaged2 > /dev/null
wait_for 90 "a fully replicated volume" whole
ubsctl snapshot compare v1@c || fail "comparison of a snapshot that a server has missed"
snap d
ubsctl snapshot ls v1
same "snapshots" 4 "$(ubsctl volume show v1 -o json | field snapshots)"
stop_fio $fio
wait_for 90 "a fully replicated volume" whole
count_used
with=$used
say "$plain bytes in use, $with with snapshots"
[ "$with" -gt "$plain" ] || fail "the snapshots use no space"
ubsctl volume space v1
space() { ubsctl volume space v1 -o json | field "$1"; }
same "allocated bytes" "$with" "$(space allocatedBytes)"
same "live and snapshots' bytes" "$with" "$(($(space liveBytes) + $(space snapshotsBytes)))"

say "exports, while the volume is attached"
snap end
ubsctl snapshot diff v1@end --since a > /tmp/diff.out || fail "diff"
refuses "a diff against a later snapshot" ubsctl snapshot diff v1@a --since end
ubsctl snapshot export v1@a --to /tmp/a.ubs || fail "export"
refuses "overwriting an export" ubsctl snapshot export v1@a --to /tmp/a.ubs
ubsctl dev kill --dir $dir storaged1 > /dev/null
ubsctl snapshot export v1@end --since a > /tmp/end.ubs || fail "export of the changes with a server offline"
ubsctl dev start --dir $dir storaged1 > /dev/null
ubsctl snapshot import --from /tmp/a.ubs --to /tmp/image || fail "import"
ubsctl snapshot view v1@a old
refuses "deleting the snapshot of a view" ubsctl snapshot rm v1@a
main=$dev
attach old dev
cmp /tmp/image $dev || fail "the view differs from the export"
refuses "a write to a snapshot" dd if=/dev/zero of=$dev bs=4k count=1 oflag=direct
ubsctl dev kill --dir $dir clientd > /dev/null
ubsctl dev start --dir $dir clientd > /dev/null
wait_for 60 "the view after a restart of clientd" state_is old online
cmp /tmp/image $dev || fail "the view has different data after a restart of clientd"
ubsctl volume detach old --wait || fail "detach of the view"
ubsctl volume delete old --yes || fail "deletion of the view"
dev=$main
wait_for 90 "a fully replicated volume" whole
cmp -s /tmp/image $dev && fail "nothing has changed since snapshot a"
ubsctl snapshot import --to /tmp/image < /tmp/end.ubs || fail "import of the changes"
cmp /tmp/image $dev || fail "the export differs from the device"
refuses "overwriting an image" ubsctl snapshot import --from /tmp/a.ubs --to /tmp/image
rm /tmp/image /tmp/a.ubs /tmp/end.ubs
wait_for 90 "a fully replicated volume" whole

say "a clone, made under fio"
main=$dev
snap f
fio --name=w --filename=$main --offset=2M --size=10M --rw=randwrite --bs=4k --direct=1 --ioengine=libaio --iodepth=4 --rate_iops=300 \
    --time_based --runtime=15 --randseed=9 --eta=never > /tmp/fio.out 2>&1 &
fio=$!
ubsctl snapshot export v1@f | ubsctl snapshot import --to /tmp/image || fail "export"
_begin=$(uptime_ms)
ubsctl snapshot clone v1@f c1 --wait || fail "clone"
say "the clone took $(($(uptime_ms) - _begin)) ms"
ubsctl volume show c1 | grep -q 'clone of *v1@f' || fail "the clone does not show its parent snapshot"
attach c1 dev
cmp /tmp/image $dev || fail "the new clone differs from its snapshot"
cp /tmp/image /tmp/first
dd if=/dev/urandom of=/tmp/new bs=64k count=64 2> /dev/null
for at in 3 200 451; do
    dd if=/tmp/new of=$dev bs=64k count=24 seek=$at oflag=direct 2> /dev/null || fail "a write to the clone"
    dd if=/tmp/new of=/tmp/image bs=64k count=24 seek=$at conv=notrunc 2> /dev/null
done
blkdiscard -o $((20 << 20)) -l $((8 << 20)) $dev || fail "a discard of the clone"
dd if=/dev/zero of=/tmp/image bs=1M seek=20 count=8 conv=notrunc 2> /dev/null
ends $fio 0 "fio"
grep -q 'err= 0' /tmp/fio.out || fail "fio saw errors"
cmp /tmp/image $dev || fail "the clone differs from the data written to it"
# fio has written to the parent only between 2 MiB and 12 MiB.
cmp -n $((2 << 20)) /tmp/first $main || fail "writes to the clone changed its parent"
cmp /tmp/first $main $((12 << 20)) $((12 << 20)) || fail "writes to the clone or its discard changed its parent"
ubsctl snapshot export v1@f | ubsctl snapshot import --to /tmp/again || fail "export"
cmp /tmp/first /tmp/again || fail "the snapshot changed after it was cloned"
ubsctl snapshot rm v1@f
ubsctl snapshot create c1 g --timeout 60 || fail "a snapshot of the clone"
ubsctl snapshot export c1@g | ubsctl snapshot import --to /tmp/of-clone || fail "export of the clone"
cmp /tmp/image /tmp/of-clone || fail "the export of the clone differs from the clone"
rm /tmp/first /tmp/again /tmp/of-clone
ubsctl dev kill --dir $dir storaged3 > /dev/null
dd if=/tmp/new of=$dev bs=64k count=64 seek=400 oflag=direct 2> /dev/null || fail "a write to the clone with a server offline"
dd if=/tmp/new of=/tmp/image bs=64k count=64 seek=400 conv=notrunc 2> /dev/null
ubsctl dev start --dir $dir storaged3 > /dev/null
wait_for 90 "a fully replicated clone" state_is c1 online
wait_for 90 "a fully replicated volume" whole
cmp /tmp/image $dev || fail "after a resilver, the clone differs from the data written to it"
refuses "deleting a volume with clones" ubsctl volume delete v1 --yes --with-snapshots
ubsctl volume detach c1 --wait || fail "detach of the clone"
rm /tmp/image /tmp/new
dev=$main

say "a snapshot of the detached volume"
refuses "a rollback of an attached volume" ubsctl snapshot rollback v1@a --yes
ubsctl volume detach v1 --wait || fail "detach"
snap e

say "a rollback with a server offline, which is then undone"
ubsctl snapshot export v1@a | ubsctl snapshot import --to /tmp/image || fail "export"
ubsctl snapshot export v1@e | ubsctl snapshot import --to /tmp/was || fail "export"
refuses "a rollback without --yes" ubsctl snapshot rollback v1@a
roll() { # roll NAME KEEP
    _begin=$(uptime_ms)
    ubsctl snapshot rollback v1@"$1" --keep-as "$2" --yes --wait --timeout 120 || { ubsctl volume explain v1; fail "rollback to $1"; }
    say "the rollback to $1 took $(($(uptime_ms) - _begin)) ms"
}
ubsctl dev kill --dir $dir storaged2 > /dev/null
roll a bad
ubsctl dev start --dir $dir storaged2 > /dev/null
attach v1 dev
cmp /tmp/image $dev || fail "the volume differs from the snapshot that it was rolled back to"
wait_for 90 "a fully replicated volume" whole
ubsctl volume detach v1 --wait || fail "detach"
roll bad half
attach v1 dev
cmp /tmp/was $dev || fail "the volume differs from its contents before the rollback"
ubsctl volume detach v1 --wait || fail "detach"
rm /tmp/image /tmp/was
refuses "deleting a volume with snapshots" ubsctl volume delete v1 --yes

say "deleting snapshots in any order frees their space"
attach v1 dev
ubsctl volume space
ubsctl store space
live=$(space liveBytes)
for name in c a end e; do ubsctl snapshot rm v1@$name; done
ubsctl volume delete c1 --yes --with-snapshots --wait || fail "deletion of the clone"
for name in d b bad half; do ubsctl snapshot rm v1@$name; done
same "snapshots left" 0 "$(ubsctl volume show v1 -o json | field snapshots)"
back() { [ "$(reported)" -le "$plain" ]; }
wait_for 60 "the used space to drop from $with bytes" back
all_live() { [ "$(space allocatedBytes)" = "$live" ]; }
wait_for 60 "only the live data to remain, $live bytes" all_live
same "snapshots' bytes" 0 "$(space snapshotsBytes)"
ubsctl meta fsck
ubsctl events | grep -i snapshot
ubsctl volume detach v1 --wait || fail "detach"
same_replicas v1
cluster_down
