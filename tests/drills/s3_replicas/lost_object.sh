#!/usr/bin/env bash
# The bucket loses some objects of a volume. After a full backup, the S3 replica has all snapshots again.
. tests/drills/s3_replicas/common.sh
start_cluster 2
create_volume
stop_scheduler
fill_with_snapshots
back_up data
remember data@one data@two data@three

setting() { sed -n "s/^$1 = \"\(.*\)\"/\1/p" "$UBS_TEST_BUCKET"; }
request() { # request PATH [OPTION...]
    curl -fsS --aws-sigv4 "aws:amz:$(setting region):s3" --user "$(setting access_key_id):$(setting secret_access_key)" \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$(setting endpoint)/$(setting bucket)$1" "${@:2}"
}
say "every fourth pack is deleted"
request "" | sed 's/<Contents>/\n/g' | sed -n 's|^<Key>\([^<]*\)<.*<Size>\([0-9]*\)<.*|\2 \1|p' |
    awk -v id="$(shown 'it["id"]')" '$1 > 4000000 && index($2, id) && n++ % 4 == 0 { print $2 }' > "$work/lost"
[ -s "$work/lost" ] || fail "the bucket has no large object"
while read -r name; do request "/$name" -X DELETE; done < "$work/lost"
! ubsctl backup verify data --bucket site || fail "the verification did not notice the loss"
verify_cold

generation=$(shown 'it["headGeneration"]')
manual 'ubsctl backup create data --bucket site --full'
manual 'ubsctl backup verify data --bucket site'
wait_for 120 "the offload" is_offloaded "$generation"
wait_for 120 "a healthy volume" is_protected data
prove_s3_replica
passed "a full backup replaced $(wc -l < "$work/lost") lost objects"
