#!/usr/bin/env bash
# 2 GiB are written in ten rounds through a gateway store of 512 MiB, with scheduled backups only.
# DRILL_ROUNDS: the number of rounds; three still exceed the store [default: 10].
. tests/drills/s3_replicas/common.sh
rounds=${DRILL_ROUNDS:-10} round_mib=205 volume_mib=2050
cold_mib=$((rounds * round_mib))
start_cluster 2 512MiB
truncate -s 4G "$dir/storaged1/store.img"
ubsctl store grow "$(store_at "$dir/storaged1/store.img")"
free_bytes() { metric storaged2 'ubs_store_bytes.*kind="free"'; }
on_other_disks=$(($(free_bytes) * (disks - 1) / disks))
create_volume
[ "$(gateway)" = storaged2 ] || fail "the gateway is not the small store"

has_at_most() { is "it['s3Replica']['localBytes'] <= $1 << 20"; } # has_at_most MIB
degrades() { metric clientd 'ubs_volume_events_total.*kind="degrades"'; }
has_space() { [ $(($(free_bytes) - on_other_disks)) -gt $((300 << 20)) ]; }
for round in $(seq 0 $((rounds - 1))); do
    write_cold $((round * round_mib)) $round_mib
    wait_for 300 "the backup of round $round" has_space
done
is_unchanged() { is 'not it["s3Replica"]["changed"]' && has_at_most 1; }
wait_for 300 "the last offload" is_unchanged
[ "$(degrades)" = 0 ] || fail "the S3 replica did not stay in sync"
is_protected data || fail "the volume is not healthy"

stop_scheduler
gets() { metric storaged2 'ubs_s3_requests_total.*kind="get"'; }
began=$SECONDS before=$(gets)
# The gateway's only slice probes the bucket with one GET every two minutes.
has_only_probed() { [ $(($(gets) - before)) -le $(((SECONDS - began + 1) / 120 + 1)) ]; }
verify_cold
has_only_probed || fail "the gateway sent $(($(gets) - before)) GETs while the full replica was in sync"
dev kill storaged1
verify_cold
! has_only_probed || fail "the gateway does not count its GETs"
passed "$cold_mib MiB went through a store of 512 MiB, which now holds $(shown 'it["s3Replica"]["localBytes"]') bytes"
