#!/bin/sh
# Runs tests/postgres/scenario.sh on a ublk device. Start it with `make test-postgres ON=vm`, which provides PostgreSQL.
# vm: build=metad build=storaged build=clientd build=ubsctl mem=3G disk=4G,serial=cluster limit=3600
# vm: tool=s3s-fs tool=comm tool=mountpoint tool=setpriv tool=sync tool=xfs_io
# vm: file=tests/postgres/scenario.sh:/usr/lib/ubs/postgres/scenario.sh
# vm: file=tests/postgres/cluster.sh:/usr/lib/ubs/postgres/cluster.sh
# vm: file=tests/postgres/database.sh:/usr/lib/ubs/postgres/database.sh
# vm: file=tests/postgres/ublk.sh:/usr/lib/ubs/postgres/ublk.sh
# vm: file=tests/postgres/transaction.sql:/usr/lib/ubs/postgres/transaction.sql
# vm: file=tests/postgres/schema.sql:/usr/lib/ubs/postgres/schema.sql
. /usr/lib/ubs/prelude.sh
[ -e /usr/lib/ubs/postgres.tar ] || fail "the guest has no PostgreSQL; run: make test-postgres ON=vm"
modprobe ublk_drv
echo 'postgres:x:65534:65534::/:/bin/sh' >> /etc/passwd
mkfs.ext4 -q -F /dev/disk/by-serial/cluster
mkdir /mnt/cluster
mount /dev/disk/by-serial/cluster /mnt/cluster

mkdir -p /tmp/s3/backups
s3s-fs --host 127.0.0.1 --port 9000 --access-key key --secret-key secret /tmp/s3 > /tmp/s3.log 2>&1 &
cat > /tmp/site.toml << END
endpoint = "http://127.0.0.1:9000"
region = "here"
bucket = "backups"
prefix = "ublkstor"
access_key_id = "key"
secret_access_key = "secret"
END
chmod 600 /tmp/site.toml

TMPDIR=/mnt/cluster sh /usr/lib/ubs/postgres/scenario.sh ublk /usr/lib/ubs/postgres.tar --bucket /tmp/site.toml
umount /mnt/cluster
