#!/bin/sh
# The main process of a workload pod. It writes and verifies /data/live until the process in /tmp/pid is stopped.
# /results is outside the volume and survives the node. If it has a journal, an earlier pod has died, and all data that
# it had flushed must be present.
set -u
trap 'exit 0' TERM
cd /results || exit

if [ -e live.journal ]; then
    ubs-verify check /data/live --journal live.journal --since unclean --output json > takeover.json
else
    dd if=/dev/zero of=/data/live bs=1M count=16 conv=fsync && sync /data
fi && {
    ubs-verify run /data/live --journal live.journal --fresh --rate 50 --depth 4 --flush-every 16 --zero-percent 0 \
        --seed "$(date +%s)" --output json > live.json &
    echo $! > /tmp/pid
    wait $!
}
echo $? > exit-code.new
mv exit-code.new exit-code
sleep infinity &
wait
