#!/bin/sh
# Runs PostgreSQL on ext4 on a volume with three replicas, under pgbench, while a storaged, the metad leader and clientd
# are killed. The volume, a clone and a restored backup must then hold every acknowledged commit, and pass pg_amcheck.
#   scenario.sh nbd|ublk POSTGRES.tar --bucket FILE     as root; ubsctl and the daemons must be in PATH
# Run it with `make test-postgres`. This is POSIX sh, because the VM runs it too.
set -eu
here=$(dirname "$(realpath "$0")")
front_end=$1 archive=$(realpath "$2") bucket_file=$(realpath "$4")
# shellcheck source=tests/postgres/cluster.sh
. "$here/cluster.sh"

state_is() { [ "$(volume_field db state)" = "$1" ]; }
has_leader_other_than() { # sets $leader
    leader=$(ctl status 2>> status.log | sed -n 's/.*member \([0-9]*\) leads.*/\1/p')
    [ -n "$leader" ] && [ "$leader" != "$1" ]
}

say "Start a cluster, and create a volume with three replicas"
start_cluster
mkdir -p cluster/buckets
cp "$bucket_file" cluster/buckets/site.toml
ctl volume create db --size 192MiB --replicas 3 --wait
attach_device db

say "Create ext4 and a database with data checksums on $device: $(postgres --version)"
create_database
wait_for $limit_s "three replicas" state_is online
start_pgbench 200
wait_for_commits "on three replicas"

say "Kill a storaged, and then the metad leader"
dev kill storaged2
wait_for $limit_s "the volume to become degraded" state_is degraded
wait_for_commits "on two replicas"
wait_for $limit_s "a leader" has_leader_other_than none
killed_leader=$leader
dev kill "metad$killed_leader"
wait_for $limit_s "a new leader" has_leader_other_than "$killed_leader"
wait_for_commits "after the election"

say "Kill clientd while both are down, and restart all three"
dev kill clientd
dev start clientd
wait_for_commits "after the restart of clientd"
dev start "metad$killed_leader"
dev start storaged2
wait_for $limit_s "the resilver" state_is online
wait_for_commits "on three replicas again"

say "Take a snapshot and a backup under load"
acknowledged > clone.acknowledged
ctl snapshot create db@loaded
wait_for_commits "after the snapshot"
acknowledged > restored.acknowledged
ctl backup create db --bucket site
wait_for_commits "after the backup"

say "Crash PostgreSQL under load, and discard what the file system has not written"
crash_database

say "Verify the volume, and compare the replicas of its snapshot"
verify db
ctl snapshot compare db@loaded

say "Verify a clone of the snapshot"
ctl snapshot clone db@loaded clone --wait
verify clone
# The clone is what a volume would be that has lost its latest writes, so the check must fail for it.
! has_all_commits clone db.acknowledged || fail "the check did not detect that the clone lacks the later commits"
echo "the check detects the $(wc -l < lost) commits that followed the snapshot as missing"

say "Verify the restored backup"
ctl backup restore db --bucket site --to restored
verify restored

say "Stop the cluster"
dev down --wipe
echo "postgres: ok ($front_end)"
