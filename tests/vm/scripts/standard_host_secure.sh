#!/bin/sh
# A plain Linux host authenticates with DH-HMAC-CHAP. It survives the migration to required security, passes
# tests/conform/host.sh, and changes its secrets without reconnecting. Wrong, missing and old secrets are refused.
# vm: cluster limit=900
# vm: file=tests/conform/host.sh:/usr/lib/ubs/host.sh
# CONNECT is used by host.sh.
# shellcheck source=/dev/null disable=SC2034
. /usr/lib/ubs/host.sh

modprobe nvme-tcp
mkfs.ext4 -q -F /dev/disk/by-serial/cluster
mkdir -p /tmp/cluster
mount /dev/disk/by-serial/cluster /tmp/cluster
dir=/tmp/cluster/dev
ubsctl dev up --dir $dir --metads 1 --storageds 1 --store-bytes 536870912 --no-clientd --timeout 180 > /tmp/up.out ||
    { cat /tmp/up.out $dir/*.log; fail 'dev up'; }
trap '[ $? = 0 ] || tail -n 30 $dir/*.log' EXIT
UBS_METAD=$(sed -n 's/^export UBS_METAD=//p' /tmp/up.out)
export UBS_METAD

# connect_with OPTIONS...: connects once, without retries.
connect_with() { nvme connect -t tcp -a "$ADDRESS" -s "$PORT" -n "$NQN" --ctrl-loss-tmo=0 "$@"; }
# logged TEXT: the number of lines in storaged's log that contain TEXT.
logged() { grep -c -e "$1" $dir/storaged1.log || true; }
# kernel_lines TEXT: the same for the kernel's log.
kernel_lines() { dmesg | grep -c -e "$1" || true; }
# kernel_logged TEXT COUNT: whether the kernel has logged TEXT at least COUNT times.
kernel_logged() { [ "$(kernel_lines "$1")" -ge "$2" ]; }
# rejected WHAT KERNEL-MESSAGE OPTIONS...: the connection fails, and for the expected reason.
rejected() {
    _case=$1 _message=$2
    shift 2
    _before=$(kernel_lines "$_message")
    refuses "$_case" connect_with "$@"
    kernel_logged "$_message" $((_before + 1)) || { dmesg | tail; fail "$_case: the kernel did not log '$_message'"; }
}
# read_secrets HOST: sets $host_secret and $controller_secret.
read_secrets() {
    host_secret=$(ubsctl host secret "$1" -o json | field dhchapSecret)
    controller_secret=$(ubsctl host secret "$1" -o json | field dhchapCtrlSecret)
}

ubsctl volume create plain --size 128MiB --replicas 1 --stride 1 --open-access --wait
read -r _ _ _ _ _ ADDRESS _ PORT _ _ _ NQN << END
$(ubsctl volume show plain | grep '^nvme connect')
END
ubsctl host add web1 --nqn "$(cat /etc/nvme/hostnqn)"
ubsctl host add web2 --nqn nqn.2014-08.org.nvmexpress:uuid:00000000-0000-4000-8000-000000000002
refuses 'a secret without security' ubsctl host secret web1

say 'a host that has its secrets authenticates by itself when security becomes required'
ubsctl security begin --data-dir $dir/metad1
export UBS_IDENTITY=$dir/metad1/cluster.key
wait_for 60 'storaged to fetch its certificate' test -e $dir/storaged1/identity.pem
CONNECT=$(ubsctl host secret web1)
connected
wait_for 60 'security to become required' ubsctl security require --force
wait_for 60 'the host to authenticate the controller' kernel_logged 'controller authenticated' 1
wait_for 60 'the host to reconnect' is_live
fio_verify "$DEV" 2M
disconnected

say 'a missing secret, a wrong secret and a wrong controller secret are refused'
read_secrets web2
other_host=$host_secret other_controller=$controller_secret
read_secrets web1
rejected 'a missing secret' 'no key'
rejected 'a wrong secret' 'authentication failed' \
    --dhchap-secret "$other_host" --dhchap-ctrl-secret "$controller_secret"
same 'wrong secrets in the log' 1 "$(logged "host's secret is wrong")"
rejected 'a wrong controller secret' 'controller authentication failed' \
    --dhchap-secret "$host_secret" --dhchap-ctrl-secret "$other_controller"
same 'wrong controller secrets in the log' 1 "$(logged 'rejected this server')"

say 'the controller secret is optional, and digests work'
CONNECT="--dhchap-secret $host_secret -g -G"
connected
fio_verify "$DEV" 2M
disconnected

CONNECT=$(ubsctl host secret web1)
conforms

say 'a restarted storaged authenticates the host while metad is down'
stop() { ubsctl dev stop --dir $dir storaged1; }
start() { ubsctl dev start --dir $dir storaged1; }
ubsctl dev stop --dir $dir metad1
survives_restart stop start
ubsctl dev start --dir $dir metad1

say 'the host changes its secrets without reconnecting'
old_secret=$host_secret
ubsctl security rekey
read_secrets web1
[ "$host_secret" != "$old_secret" ] || fail 'the rotation did not change the secret'
# accepts SECRET: whether storaged accepts a second controller with this secret.
accepts() {
    _host="hostnqn=$(cat /etc/nvme/hostnqn),hostid=$(cat /etc/nvme/hostid),dhchap_secret=$1"
    echo "transport=tcp,traddr=$ADDRESS,trsvcid=$PORT,nqn=$NQN,$_host,duplicate_connect" > /dev/nvme-fabrics || return 1
    for _other in /sys/class/nvme/nvme*; do
        if [ "${_other##*/}" != "$CTRL" ] && [ "$(cat "$_other/subsysnqn")" = "$NQN" ]; then
            echo 1 > "$_other/delete_controller"
        fi
    done
}
wait_for 20 'storaged to accept the new secret' accepts "$host_secret"
accepts "$old_secret" || fail 'the old secret is refused during the rotation'
cntlid=$(cat "/sys/class/nvme/$CTRL/cntlid")
successes=$(kernel_lines 'controller authenticated')
rejections=$(kernel_lines 'controller authentication failed')
printf %s "$host_secret" > "/sys/class/nvme/$CTRL/dhchap_secret"
wait_for 20 'the attempt with the old controller secret' \
    kernel_logged 'controller authentication failed' $((rejections + 1))
printf %s "$controller_secret" > "/sys/class/nvme/$CTRL/dhchap_ctrl_secret"
wait_for 20 'the attempt with both new secrets' kernel_logged 'controller authenticated' $((successes + 1))
names_standard_hosts() { { ubsctl security rekey --finish 2>&1 || true; } | grep -q 'standard hosts'; }
wait_for 60 'the daemons to renew their certificates' names_standard_hosts
ubsctl security rekey --finish --force
is_refused() { ! accepts "$1"; }
wait_for 20 'storaged to refuse the old secret' is_refused "$old_secret"
fio_verify "$DEV" 2M
same 'the controller ID after the rotation' "$cntlid" "$(cat "/sys/class/nvme/$CTRL/cntlid")"

say 'a removed host is disconnected and refused'
ubsctl host rm web1
wait_for 20 'the host to lose its connection' is_not_live
disconnected
refuses 'a removed host' connect_with --dhchap-secret "$host_secret"
same 'secrets in the logs' 0 "$(cat $dir/*.log | grep -c DHHC || true)"
ubsctl dev down --dir $dir
umount /tmp/cluster
