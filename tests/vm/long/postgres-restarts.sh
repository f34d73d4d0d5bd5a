#!/bin/sh
# Runs tests/postgres/restarts.sh on a ublk device. Start it with `tests/postgres/run.sh vm restarts`, which provides
# PostgreSQL.
# vm: build=metad build=storaged build=clientd build=ubsctl mem=3G disk=4G,serial=cluster limit=3600
# vm: tool=comm tool=dd tool=mountpoint tool=setpriv tool=sync tool=xfs_io
# vm: file=tests/postgres/restarts.sh:/usr/lib/ubs/postgres/restarts.sh
# vm: file=tests/postgres/cluster.sh:/usr/lib/ubs/postgres/cluster.sh
# vm: file=tests/postgres/database.sh:/usr/lib/ubs/postgres/database.sh
# vm: file=tests/postgres/ublk.sh:/usr/lib/ubs/postgres/ublk.sh
# vm: file=tests/postgres/transaction.sql:/usr/lib/ubs/postgres/transaction.sql
# vm: file=tests/postgres/schema.sql:/usr/lib/ubs/postgres/schema.sql
. /usr/lib/ubs/prelude.sh
[ -e /usr/lib/ubs/postgres.tar ] || fail "the guest has no PostgreSQL; run: tests/postgres/run.sh vm restarts"
modprobe ublk_drv
echo 'postgres:x:65534:65534::/:/bin/sh' >> /etc/passwd
mkfs.ext4 -q -F /dev/disk/by-serial/cluster
mkdir /mnt/cluster
mount /dev/disk/by-serial/cluster /mnt/cluster

TMPDIR=/mnt/cluster sh /usr/lib/ubs/postgres/restarts.sh ublk /usr/lib/ubs/postgres.tar
umount /mnt/cluster
