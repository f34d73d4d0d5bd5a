#!/usr/bin/env bash
# A template and its 30 clones have filled 70 % of three servers. After one rebalance, they fill 80 % of four.
. tests/drills/shared_cluster/common.sh
disks=1
create_cluster 1 3 512MiB
ubsctl volume create template --size 24MiB --shard 4MiB --wait
ubsctl snapshot create template@base --timeout 300
marked() { # marked URI write|read: the data names its clone and its offset
    fio --name=marked --ioengine=nbd --uri="$1" --rw="$2" --bs=1M --size=12M --verify=pattern \
        --verify_pattern="\"$(cksum <<< "$1" | tr " " -)\"%o" --verify_state_save=0 --end_fsync=1 --output="$work/marked.fio" ||
        fail "cannot $2 the data of $1: $(cat "$work/marked.fio")"
}
uris=()
for number in {1..30}; do
    ubsctl snapshot clone template@base "vm$number" --wait
    ubsctl volume grow "vm$number" --size 36MiB --wait
    uris+=("$(attach "vm$number")")
    marked "${uris[-1]}" write
done
dev up --storageds 4 --timeout 300
wait_for 60 "the fourth server" stores_online 4
ubsctl rebalance --wait --timeout 900

usable_mib=$(query '[.items[].sizeBytes] | add / 3 / 1048576 | floor' store ls)
for uri in "${uris[@]}"; do
    marked "$uri" read
    fill "$uri" $((usable_mib * 80 / 100 / 30 + 1))
done
