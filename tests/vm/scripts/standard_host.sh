#!/bin/sh
# A plain Linux host without clientd uses an open-access volume under its own NQN. It is refused until an operator adds
# it. When the operator removes it, it loses its namespace and is refused again.
# vm: cluster limit=240
. /usr/lib/ubs/prelude.sh

modprobe nvme-tcp
mkfs.ext4 -q -F /dev/disk/by-serial/cluster
mkdir -p /mnt/cluster
mount /dev/disk/by-serial/cluster /mnt/cluster
dir=/mnt/cluster/dev
ubsctl dev up --dir $dir --metads 1 --storageds 1 --store-bytes 268435456 --no-clientd --timeout 90 > /tmp/up.out ||
    { cat /tmp/up.out $dir/*.log; fail "dev up"; }
export $(grep '^export UBS_METAD' /tmp/up.out | cut -d' ' -f2)

ubsctl cluster limits --overcommit-percent 2000
ubsctl volume create plain --size 3GiB --replicas 1 --stride 1 --open-access --wait
ubsctl volume show plain
how=$(ubsctl volume show plain | grep '^nvme connect')
echo "$how" | grep -q -e ' -g -G ' || fail "no digests: $how"
sub=${how##* }
uuid=$(cat /proc/sys/kernel/random/uuid)
nqn=nqn.2014-08.org.nvmexpress:uuid:$uuid
connect() {
    $how --hostnqn "$nqn" --hostid "$uuid" \
        --ctrl-loss-tmo=0 --reconnect-delay=1
}

say "a host that was not added is refused"
refuses 'an unknown host' connect
say "once added, the host connects and stores data"
ubsctl host add web1 --nqn "$nqn"
wait_for 20 'the server to admit it' connect
wait_for 20 'the namespace' nvme_of "$sub"
dev=$(nvme_of "$sub")
same 'size' $((3 << 30)) "$(blockdev --getsize64 "$dev")"
fio_verify "$dev" 4M
# This exceeds the limit of one deallocate command, so the host splits it.
blkdiscard "$dev"
mkfs.ext4 -q -F "$dev"
ubsctl host ls
ubsctl host ls -o json | grep -q '"standard": true' || fail 'it is not shown as a standard host'
rc=0
ubsctl volume attach plain --on web1 2> /tmp/said || rc=$?
same 'exit code of an attach on it' 2 $rc
grep -q 'nvme connect' /tmp/said || fail "no remedy: $(cat /tmp/said)"

say "a restarted server admits the host without asking metad"
online() { ubsctl server ls -o json | grep -q '"liveness": *"online"'; }
offline() { ! online; }
ubsctl dev stop --dir $dir storaged1
wait_for 20 'metad to notice the stop' offline
ubsctl dev start --dir $dir storaged1
wait_for 30 'the server to report' online
ubsctl doctor --config-dir $dir || fail "the doctor found a problem"

say "once removed, the host loses its namespace and is refused"
nvme disconnect -n "$sub" > /dev/null
wait_for 20 'the server to admit it again' connect
wait_for 20 'the namespace' nvme_of "$sub"
ubsctl host rm web1
gone() { ! nvme_of "$sub"; }
wait_for 20 'the namespace to disappear' gone
nvme disconnect -n "$sub" > /dev/null
refuses 'a removed host' connect
ubsctl volume delete plain --yes --wait
ubsctl dev down --dir $dir
umount /mnt/cluster
