#!/bin/sh
# A mapped backup equals its export, although it is pruned meanwhile. clientd leaves the device alone, and a lost object
# causes IO errors.
# vm: cluster build=ubs-rescue tool=s3s-fs limit=1200 file=tests/vm/guest/rescue.sh:/usr/lib/ubs/rescue.sh
# shellcheck disable=SC2154,SC2034
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh
. /usr/lib/ubs/rescue.sh

stores=1
new_cluster --metads 1
mkdir -p /mnt/cluster/s3/safe /mnt/files /etc/ublkstor/buckets
s3s-fs --host 127.0.0.1 --port 9000 --access-key key --secret-key secret /mnt/cluster/s3 > /tmp/s3.log 2>&1 &
umask 077
head -c 32 /dev/urandom > /etc/ublkstor/site.key
cat > /etc/ublkstor/buckets/site.toml << END
endpoint = "http://127.0.0.1:9000"
region = "here"
bucket = "safe"
prefix = "ublkstor"
access_key_id = "key"
secret_access_key = "secret"
key_file = "/etc/ublkstor/site.key"
END
packs() { find /mnt/cluster/s3/safe -type f -name 'p0*' | sort; }

say "an encrypted backup of a volume with 512-byte sectors"
ubsctl volume create data --size 32MiB --sector-size 512 --wait || fail "a volume"
attach data dev
mkfs.ext4 -q "$dev"
mount "$dev" /mnt/files
cp -r /usr/lib/ubs /mnt/files
head -c 3m /dev/urandom > /mnt/files/random
checksums /mnt/files > /tmp/expected
umount /mnt/files
ubsctl backup create data --bucket site --timeout 600 || fail "the first backup"
first=$(ubsctl backup ls data --bucket site -o name)
first_pack=$(packs | head -n 1)
ubsctl backup export "$first" --bucket site --to /tmp/export.img
start_device first map "$first" --bucket site
same "the sector size" 512 "$(blockdev --getss "$device")"

say "the backup is pruned, and clientd restarts"
dd if=/dev/urandom of="$dev" bs=1M count=2 oflag=direct conv=fsync 2> /dev/null
ubsctl backup create data --bucket site --full --keep 1 --timeout 600 || fail "the second backup"
exits_with 5 "there is no backup $first" ubs-rescue map "$first" --bucket site
ubsctl dev kill --dir "$dir" clientd > /dev/null
ubsctl dev start --dir "$dir" clientd > /dev/null
ubsctl volume detach data --wait || fail "detach"

say "the device equals the export"
cmp /tmp/export.img "$device" || fail "the device differs from the export"
mount -o ro,norecovery "$device" /mnt/files
checksums /mnt/files | cmp /tmp/expected - || fail "the files differ"
umount /mnt/files
kill -INT "$server"
device_ends 0
ubsctl backup prune data --bucket site --keep 1 || fail "the prune"
[ ! -e "$first_pack" ] || fail "the data of $first is still in the bucket"

say "a lost object causes IO errors"
packs | xargs rm
start_device second map data --bucket site
exits_with 1 "Input/output error" dd if="$device" of=/dev/null bs=4k count=1 iflag=direct
grep "corrupt or missing" /tmp/second.log || fail "the lost object is not named"
kill -TERM "$server"
device_ends 1
ubsctl dev down --dir "$dir" > /dev/null || fail "dev down"
