#!/usr/bin/env bash
# Switchovers interrupt a resilver while a client writes, and each holder resumes it (rule S11).
# DRILL_ROUNDS: the number of resilvers [default: 6].
# DRILL_RESILVER_RATE: their limit in bytes per second, or 0 for none [default: 1 MiB].
. tests/drills/switchover/common.sh
export UBS_CLIENTD__VOLUME__RESILVER_BYTES_PER_S_MAX=${DRILL_RESILVER_RATE:-1048576}
rounds=${DRILL_ROUNDS:-6} hosts=(dev clientd2)
create_cluster 1 3 512MiB
add_second_host
start_clients 256
clients scatter 65536

for ((round = 1; round <= rounds; round++)); do
    server=storaged$((round % 3 + 1)) writer=${hosts[round % 2]}
    # Each round has a new volume, because a holder stops giving way after eight interruptions.
    ubsctl volume create data --size 16MiB --stride 3 --sector-size 512 --wait
    attach_source dev
    attach_target clientd2
    clients fill dev
    dev kill "$server"
    for _ in {1..200}; do clients write "$writer"; done
    joined=$(count_in_logs 'what=Join {') deadline=$((SECONDS + 120))
    dev start "$server" &
    starting=$!
    # The writes end with the resilver, because later ones would repair a stale block.
    while (($(count_in_logs 'what=Join {') == joined)); do
        ((SECONDS < deadline)) || fail "round $round: $server has not joined within 120 s"
        clients contend "$writer"
    done
    wait "$starting"
    compare_replicas data
    clients verify "$writer"
    ubsctl snapshot rm data@end
    leave_pair dev
    leave_pair clientd2
    ubsctl volume rm data --yes --wait
    say "round $round: the replicas are equal, after $(count_in_logs 'is_resumed: true') resumed resilvers in total"
done
(($(count_in_logs 'is_resumed: true') > 0)) || fail "no resilver was resumed; lower DRILL_RESILVER_RATE"
