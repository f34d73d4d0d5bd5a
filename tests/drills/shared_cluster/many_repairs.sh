#!/usr/bin/env bash
# One of four servers is lost. The volume in use is repaired first, and 300 empty ones within two minutes.
. tests/drills/shared_cluster/common.sh
disks=1
count=${DRILL_VOLUMES:-300}
create_cluster 1 4 1GiB
ubsctl cluster limits --overcommit-percent 10000 --replace-after 10s
for ((number = 0; number < count; number++)); do ubsctl volume create "idle$number" --size 256MiB > /dev/null; done
ubsctl volume create db --size 2GiB --wait
fill "$(attach db)" 1
dev kill storaged4
wait_for 120 "the replacement" query '.items | length > 0' moves
began_ms=$(now_ms)

is_repaired() { # fails the drill if the last empty volume is repaired before the one in use
    local degraded
    degraded=$(ubsctl volume ls --health degraded,unavailable -o name) || return
    [ "$degraded" != db ] || fail "the volume in use was repaired last"
    [ -z "$degraded" ]
}
wait_for 120 "the repairs" is_repaired
echo "$count volumes were repaired in $((($(now_ms) - began_ms) / 1000)) s"
