#!/bin/sh
# Every member of metad and every storage server loses all of its data, while a host has a file system mounted. The steps in
# docs/operating/metadata-backups.md and restore.md restore the cluster and the volume from an S3 bucket, onto the same host.
# vm: cluster tool=s3s-fs disk=1G,serial=bucket limit=1800
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh
export TAIL=12

say "a bucket"
mkfs.ext4 -q -F /dev/disk/by-serial/bucket
mkdir -p /mnt/bucket /mnt/files
mount /dev/disk/by-serial/bucket /mnt/bucket
mkdir /mnt/bucket/safe
s3s-fs --host 127.0.0.1 --port 9000 --access-key key --secret-key secret /mnt/bucket > /tmp/s3.log 2>&1 &
mkdir -p /etc/ublkstor/buckets
(umask 077 && cat > /etc/ublkstor/buckets/site.toml << END
endpoint = "http://127.0.0.1:9000"
region = "here"
bucket = "safe"
prefix = "ublkstor"
access_key_id = "key"
secret_access_key = "secret"
END
)

say "a cluster that uploads metadata backups, and a mounted volume"
stores=1
new_cluster
ln -s /etc/ublkstor/buckets $dir/buckets
for member in metad1 metad2 metad3; do
    sed -i '1i bucket = "site"' $dir/$member.toml
    ubsctl dev stop --dir $dir $member > /dev/null
    ubsctl dev start --dir $dir $member > /dev/null
done
wait_for 120 "a leader" ubsctl cluster status
ubsctl volume create data --size 128MiB --wait || fail "a volume"
attach data dev
mkfs.ext4 -q "$dev"
mount "$dev" /mnt/files
cp -r /usr/lib/ubs /etc /mnt/files
head -c 20m /dev/urandom > /mnt/files/random
sums() { (cd /mnt/files && find . -type f | sort | xargs sha256sum); }
sync
ubsctl backup create data --bucket site --timeout 600 || fail "the first backup"
head -c 3m /dev/urandom > /mnt/files/more
rm -r /mnt/files/ubs
sums > /tmp/sums
sync
ubsctl backup create data --bucket site --timeout 600 || fail "the second backup"
echo "after the last backup" > /mnt/files/lost
sync
all_is_sent() {
    for _member in 1 2 3; do
        _page=$(sed -n 's/^metrics_listen = "\(.*\)"/\1/p' $dir/metad$_member.toml)
        wget -q -O - "http://$_page/metrics" | grep -qx 'ubs_metad_bucket_lag_seconds 0\(\.0\)\{0,1\}' || return 1
    done
}
wait_for 120 "an up-to-date metadata backup" all_is_sent

say "all data except the bucket is lost"
for daemon in metad1 metad2 metad3 storaged1 storaged2 storaged3; do
    ubsctl dev kill --dir $dir $daemon > /dev/null
    rm -r ${dir:?}/$daemon
    mkdir $dir/$daemon
done

say "metad is restored"
metad --config $dir/metad1.toml --restore dev || fail "the restore of metad"
for member in metad1 metad2 metad3; do ubsctl dev start --dir $dir $member > /dev/null; done
wait_for 120 "a leader" ubsctl volume ls
ubsctl volume ls

say "the lost objects are removed from metad"
ubsctl volume force-detach data --yes
# The manual promises that the IO of a device from before the restore fails within 3 minutes.
echo 180 > /proc/sys/kernel/hung_task_timeout_secs
umount /mnt/files || fail "the old device cannot be unmounted"
echo 60 > /proc/sys/kernel/hung_task_timeout_secs
ubsctl volume delete $(ubsctl volume ls -o name) --with-snapshots --now --yes || fail "the lost volume"
ubsctl store rm $(ubsctl store ls -o name)
ubsctl server rm $(ubsctl server ls -o name)
no_device() { [ ! -e "$dev" ]; }
wait_for 120 "the old device to disappear" no_device

say "new stores are added, and the volume is restored from its newest backup"
for daemon in storaged1 storaged2 storaged3; do ubsctl dev start --dir $dir $daemon > /dev/null; done
three_stores() { [ "$(ubsctl store ls -o name | wc -l)" = 3 ]; }
wait_for 120 "three new stores" three_stores
ubsctl backup restore data --bucket site --timeout 600 || fail "the restore of the volume"
attach data dev
mount "$dev" /mnt/files
sums > /tmp/sums.now
cmp /tmp/sums /tmp/sums.now || { diff /tmp/sums /tmp/sums.now | head; fail "the restored files differ"; }
say "$(wc -l < /tmp/sums) files were restored"
umount /mnt/files
ubsctl volume detach data --wait || fail "detach"
cluster_down
umount /mnt/bucket
