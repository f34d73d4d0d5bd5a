#!/bin/sh
# Runs the disk and server drills of tests/drills, with `ubs-verify` on the volume's device: a disk fails and is
# replaced, a server is drained and removed, and five servers shrink to three. UBS_TEST_DRILLS selects drills.
# vm: cluster limit=2400
# vm: file=docs/operating/servers.md:/usr/lib/ubs/tree/docs/operating/servers.md
# vm: file=docs/operating/snapshots.md:/usr/lib/ubs/tree/docs/operating/snapshots.md
# vm: file=docs/operating/identities.md:/usr/lib/ubs/tree/docs/operating/identities.md
# vm: file=tests/lib.sh:/usr/lib/ubs/tree/tests/lib.sh
# vm: file=tests/drills/words.sh:/usr/lib/ubs/tree/tests/drills/words.sh
# vm: file=tests/drills/disk.sh:/usr/lib/ubs/tree/tests/drills/disk.sh
# vm: file=tests/drills/server.sh:/usr/lib/ubs/tree/tests/drills/server.sh
# vm: file=tests/drills/small_cluster.sh:/usr/lib/ubs/tree/tests/drills/small_cluster.sh
. /usr/lib/ubs/prelude.sh
modprobe ublk_drv
mkfs.ext4 -q -F /dev/disk/by-serial/cluster
mkdir /mnt/cluster
mount /dev/disk/by-serial/cluster /mnt/cluster
cd /usr/lib/ubs/tree || exit
export DRILL_VIA=ublk
export DRILL_GAP_MS=120000 # emulated
for drill in ${UBS_TEST_DRILLS:-disk server small_cluster}; do
    export DRILL_DIR="/mnt/cluster/$drill"
    mkdir "$DRILL_DIR"
    say "drill: $drill"
    sh "tests/drills/$drill.sh"
    rm -r "$DRILL_DIR/cluster" # the disk cannot hold the stores of several drills
done
tail -n 1 /mnt/cluster/*/summary
umount /mnt/cluster
