#!/bin/sh
# Runs PostgreSQL on ext4 on a volume with one replica, under pgbench, while its storaged is killed ten times. No
# transaction may fail, and the volume must then hold every acknowledged commit, and pass pg_amcheck.
#   restarts.sh nbd|ublk POSTGRES.tar     as root; ubsctl and the daemons must be in PATH
# Run it with `tests/postgres/run.sh vm restarts`. This is POSIX sh, because the VM runs it too.
set -eu
here=$(dirname "$(realpath "$0")")
front_end=$1 archive=$(realpath "$2")
# shellcheck source=tests/postgres/cluster.sh
. "$here/cluster.sh"

say "Start a cluster, and create a volume with one replica"
start_cluster
ctl volume create db --size 192MiB --replicas 1 --wait
attach_device db

say "Create ext4 and a database with data checksums on $device: $(postgres --version)"
create_database
start_pgbench 200
wait_for_commits "before the first kill" 10

for round in 1 2 3 4 5 6 7 8 9 10; do
    say "Kill every storaged, round $round"
    # PostgreSQL flushes at every commit, so this makes unflushed writes more likely at the kill.
    dd if=/dev/urandom of=mnt/unflushed bs=64k count=16 oflag=direct conv=notrunc 2> dd.log || fail "a write failed"
    for number in 1 2 3; do dev kill storaged$number; done
    for number in 1 2 3; do dev start storaged$number; done
    wait_for_commits "after kill $round" 10
done

say "Crash PostgreSQL under load, and verify the volume"
crash_database
verify db

say "Stop the cluster"
dev down --wipe
echo "postgres: ok ($front_end, restarts)"
