#!/bin/sh
# The shipped systemd units and the commands of the manual make a scheduled backup of a mounted volume, and an instant
# restore brings the volume back after it was deleted. The bucket file has the owner and mode that the manual gives.
# vm: debian mem=4G limit=900 disk=4G,serial=store tool=s3s-fs
# vm: build=metad build=storaged build=clientd build=ubsctl
# vm: file=deploy/systemd/metad.service:/etc/systemd/system/metad.service
# vm: file=deploy/systemd/storaged.service:/etc/systemd/system/storaged.service
# vm: file=deploy/systemd/clientd.service:/etc/systemd/system/clientd.service
# vm: file=deploy/systemd/ubs-backups.service:/etc/systemd/system/ubs-backups.service
# vm: file=deploy/systemd/ublkstor.sysusers.conf:/usr/lib/sysusers.d/ublkstor.conf
# vm: file=deploy/udev/61-ublkstor.rules:/usr/lib/udev/rules.d/61-ublkstor.rules
# vm: file=docs/operating/buckets.md:/usr/lib/ubs/manual/buckets.md file=docs/operating/restore.md:/usr/lib/ubs/manual/restore.md
# vm: file=docs/operating/schedules.md:/usr/lib/ubs/manual/schedules.md
. /usr/lib/ubs/prelude.sh

show_logs() {
    journalctl --no-pager --lines=80 --output=short-monotonic \
        --unit=metad --unit=storaged --unit=clientd --unit=ubs-backups --unit=s3
}
# Runs a command, which must be in the manual word for word.
manual() {
    grep -rqF -- "$1" /usr/lib/ubs/manual || fail "the manual does not have the command: $1"
    say "$1"
    sh -c "$1" || fail "$1"
}
# The timeouts of this script allow for emulation.
unset wait_clock
wait_pause() { sleep 1; }
mount_volume() {
    ubsctl volume attach data --on node1 --wait --timeout 120 || fail "attach"
    wait_for 60 "the device" test -b /dev/ublkstor/data
    [ "$1" = existing ] || mkfs.ext4 -q /dev/ublkstor/data
    mount /dev/ublkstor/data /mnt || fail "mount"
}

say "a cluster of one machine, and an S3 server"
systemd-sysusers
echo 'SUBSYSTEM=="block", ENV{DEVTYPE}=="disk", ATTRS{serial}=="store*", SYMLINK+="store"' \
    > /usr/lib/udev/rules.d/70-test-disks.rules
udevadm control --reload
udevadm trigger --subsystem-match=block --settle
mkdir -p /etc/ublkstor/buckets /srv/s3/safe
cd /etc/ublkstor || exit
metad='metad = ["127.0.0.1:7700"]'
printf '%s\n' 'node_id = 1' 'listen = "127.0.0.1:7700"' '[[member]]' 'id = 1' 'address = "127.0.0.1:7700"' > metad.toml
printf '%s\n' 'name = "node1"' 'data_dir = "/var/lib/ublkstor/storaged"' 'listen = "127.0.0.1:4420"' "$metad" \
    '[[store]]' 'path = "/dev/store"' > storaged.toml
printf '%s\n' 'name = "node1"' 'data_dir = "/var/lib/ublkstor/clientd"' "$metad" > clientd.toml
echo "$metad" > ubsctl.toml
cd /
modprobe ublk_drv
systemd-run --unit=s3 s3s-fs --host 127.0.0.1 --port 9000 --access-key key --secret-key secret /srv/s3
systemctl enable --now metad
wait_for 300 "a leader" ubsctl cluster status
ubsctl store prepare /dev/store || fail "store prepare"
systemctl enable --now storaged clientd || fail "the start of the daemons"
store_is_online() { ubsctl store ls -o json | grep '"state": "online"'; }
wait_for 120 "the store" store_is_online

say "the bucket file"
printf '%s = "%s"\n' endpoint http://127.0.0.1:9000 region here bucket safe prefix ublkstor \
    access_key_id key secret_access_key secret > /etc/ublkstor/buckets/site.toml
manual 'chown ublkstor: /etc/ublkstor/buckets/site.toml'
manual 'chmod 0600 /etc/ublkstor/buckets/site.toml'

say "a mounted volume with files"
ubsctl volume create data --size 256MiB --replicas 1 --wait || fail "volume create"
mount_volume new
head -c 12M /dev/urandom > /mnt/random
cp -r /usr/lib/ubs /mnt/texts
(cd /mnt && find . -type f -exec sha256sum {} +) > /tmp/sums
sync

say "a scheduled backup"
manual 'ubsctl backup schedule data --bucket site --every 1h --keep 24'
same "backups before the service runs" '' "$(ubsctl backup ls data --bucket site -o name 2> /dev/null)"
systemctl enable --now ubs-backups.service
has_backup() { ubsctl backup ls data --bucket site -o name | grep '^data@'; }
wait_for 300 "the scheduled backup" has_backup
manual 'ubsctl backup verify data --bucket site'
ubsctl backup schedule
same "restarts of ubs-backups.service" 0 "$(systemctl show --value --property=NRestarts ubs-backups)"

say "the volume is deleted"
umount /mnt
ubsctl volume detach data --wait
ubsctl volume delete data --yes --with-snapshots --wait || fail "volume delete"

say "an instant restore"
manual 'ubsctl backup restore data --bucket site --instant'
mount_volume existing
(cd /mnt && sha256sum --check --quiet /tmp/sums) || fail "the restored files differ"
is_restored() { ubsctl volume show data -o json | grep '"restoresFrom": null'; }
wait_for 300 "the end of the restore" is_restored

say "the restored volume no longer needs the bucket"
systemctl stop s3
umount /mnt
e2fsck -fn /dev/ublkstor/data || fail "the file system is corrupt"
mount /dev/ublkstor/data /mnt
(cd /mnt && sha256sum --check --quiet /tmp/sums) || fail "the restored files differ"
umount /mnt
for unit in metad storaged clientd; do
    same "restarts of $unit" 0 "$(systemctl show --value --property=NRestarts $unit)"
done
