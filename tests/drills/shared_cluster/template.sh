#!/usr/bin/env bash
# The clones of a template with `--stride max` can use most of three servers with four stores each.
. tests/drills/shared_cluster/common.sh
disks=4
create_cluster 1 3 128MiB
ubsctl cluster limits --overcommit-percent 10000
ubsctl volume create template --size 2GiB --stride max --wait
ubsctl snapshot create template@base --timeout 300
clones=0
while ubsctl snapshot clone template@base "vm$clones" --wait 2> "$work/refusal"; do
    [ $((++clones)) -le 25 ] || fail "the clones exceed the overcommit limit"
done
grep 'beyond its limit' "$work/refusal" || fail "a clone has failed: $(cat "$work/refusal")"

# Each clone has three replicas, and each store may provision 100 times its capacity.
limit=$(query '[.items[].sizeBytes] | add * 100' store ls)
percent=$((100 * clones * 3 * (2 << 30) / limit))
[ $percent -ge 80 ] || fail "$clones clones reach only $percent % of what the cluster can provision"
echo "$clones clones reached $percent % of what the cluster can provision"
