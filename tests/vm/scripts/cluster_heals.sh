#!/bin/sh
# A disk silently corrupts blocks of the head and of a snapshot, with bit flips and misdirected writes. That server's
# scrub finds them and repairs them from other replicas, once while the volume is attached and once while it is
# detached. No other server writes anything. At the end, all replicas are identical, and a full data check finds no
# error.
# vm: cluster limit=600
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh

# blocks WORD COUNT: prints COUNT distinct 4 KiB blocks that can be located on a disk.
blocks() {
    awk -v word="$1" -v count="$2" 'BEGIN {
        for (i = 0; i < count; i++) {
            s = sprintf("%s-%05d ", word, i)
            while (length(s) < 4095) s = s s
            print substr(s, 1, 4095)
        }
    }'
}
put() { # put FIRST COUNT WORD: writes such blocks to the device
    blocks "$3" "$2" > /tmp/blocks
    dd if=/tmp/blocks of=$dev bs=64k seek=$(($1 / 16)) oflag=direct conv=fsync 2> /tmp/dd.out || { cat /tmp/dd.out; fail "write"; }
}
image=/mnt/cluster/dev/storaged3/store.img
place() { # place WORD: prints the number of that block in the store of storaged3
    _at=$(LC_ALL=C grep -abo -m 1 -F "$1 " $image | head -n 1 | cut -d: -f1)
    [ -n "$_at" ] || fail "$1 is not in the store"
    echo $((_at / 4096))
}
corrupt() { # corrupt WORD [BY]: changes one bit of the block, or overwrites it with the block BY
    _place=$(place "$1")
    if [ -n "${2:-}" ]; then
        dd if=$image of=$image bs=4096 skip="$(place "$2")" seek="$_place" count=1 conv=notrunc,fsync 2> /dev/null
    else
        printf X | dd of=$image bs=1 seek=$((_place * 4096 + 77)) conv=notrunc,fsync 2> /dev/null
    fi
}
healed() { grep -c 'healed a block from another replica' $dir/storaged"$1".log || true; }
are_healed() { [ "$(healed 3)" = "$1" ]; }
whole() { state_is v1 online; }

stores=1 # the test inspects the store's file
new_cluster
ubsctl volume create v1 --size 16MiB --replicas 3 --wait
attach v1 dev
put 0 1024 HEAD
ubsctl snapshot create v1 s --timeout 60 || fail "snapshot"
put 0 256 LATER

say "blocks are corrupted while storaged is stopped, and scrubbed after its restart, with the volume attached"
ubsctl dev stop --dir $dir storaged3 > /dev/null
for block in LATER-00003 HEAD-00004 HEAD-00900 HEAD-00901; do corrupt $block; done
corrupt HEAD-00500 HEAD-00501
sed -i '1i scrub_days = 0.00001\nscrub_bytes_per_s_max = 1073741824' $dir/storaged3.toml
ubsctl dev start --dir $dir storaged3 > /dev/null
wait_for 90 "five blocks to be healed" are_healed 5
wait_for 90 "a fully replicated volume" whole
for number in 1 2; do same "blocks healed on server $number" 0 "$(healed $number)"; done
grep -E 'found a corrupt block|healed a block' $dir/storaged3.log | head -n 3

say "the same with the volume detached"
ubsctl volume detach v1 --wait || fail "detach"
ubsctl dev stop --dir $dir storaged3 > /dev/null
for block in LATER-00100 HEAD-00101 HEAD-00700; do corrupt $block; done
ubsctl store fsck --data $image > /tmp/fsck.out 2>&1 && fail "the check did not find the corrupt data"
same "blocks that the check finds" 3 "$(grep -c '^bad: ' /tmp/fsck.out)"
ubsctl dev start --dir $dir storaged3 > /dev/null
wait_for 90 "three more blocks to be healed" are_healed 8
grep -q 'cannot be healed yet' $dir/storaged3.log && fail "a block remains corrupt"
for number in 1 2; do same "blocks healed on server $number" 0 "$(healed $number)"; done

same_replicas v1
for number in 1 2 3; do
    ubsctl store fsck --data $dir/storaged$number/store.img > /tmp/fsck.out || { cat /tmp/fsck.out; fail "store $number"; }
done
cluster_down
