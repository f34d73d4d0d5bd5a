#!/bin/sh
# Faults of the network: a switch drops jumbo frames, and the only name server fails together with the leader of metad.
# The drill runs in its own namespaces. Machine N has its own boot ID, metad at nodeN.test (192.0.2.N), and storaged on
# a storage network (198.51.100.N).
if [ $$ != 1 ]; then
    PATH=$PATH:/usr/sbin
    isolated='unshare --map-root-user --net --pid --fork --kill-child --mount-proc'
    { command -v ip && command -v qemu-io && $isolated nft list tables; } > /dev/null ||
        { echo "needs user namespaces, and the packages iproute2, nftables and qemu-utils"; exit 77; }
    exec $isolated sh "$0"
fi
. tests/drills/words.sh
export UBS_METAD=192.0.2.1:7700,192.0.2.2:7700,192.0.2.3:7700

start() { # start PROGRAM MACHINE
    # shellcheck disable=SC2016 # The inner shell expands the arguments.
    unshare --mount sh -c 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"' "$dir/boot_id$2" \
        "$1" --config "$dir/$1$2.toml" >> "$dir/$1$2.log" 2>&1 &
    echo $! > "$dir/$1$2.pid"
}
join_and_start() { # join_and_start ROLE PROGRAM MACHINE
    ! is_secure || ubsctl token "$1" --for "node$3" | ubsctl join - --data-dir "$dir/$2$3"
    start "$2" "$3"
}
crash() { # crash PROGRAM MACHINE
    _pid=$(cat "$dir/$1$2.pid")
    kill -9 "$_pid"
    wait "$_pid" || [ $? = 137 ]
}
drop() { nft add rule inet faults input "$@" drop; }
writes() { timeout -s KILL 120 qemu-io -f raw -c 'write 0 64k' -c flush 'nbd+unix:///data?socket=/run/clientd/nbd.sock'; }
prints() { # prints PATTERN ARGUMENTS...: whether the output of ubsctl has the pattern
    _pattern=$1
    shift
    ubsctl "$@" 2>&1 | tee "$work/prints.out"
    grep -q "$_pattern" "$work/prints.out"
}
online() { [ "$(ubsctl "$1" ls | grep -c online)" = "$2" ]; }

mkdir "$dir"
ip link set lo up mtu 9000
nft 'add table inet faults; add chain inet faults input { type filter hook input priority 0; }'
echo 'nameserver 127.0.0.53' > "$dir/resolv.conf"
echo 'hosts: files dns' > "$dir/nsswitch.conf"
for n in 1 2 3; do echo "192.0.2.$n node$n.test"; done > "$dir/hosts"
mount -t tmpfs none /run
# Under systemd-resolved, resolv.conf is a link into /run. Without the file, the name server is 127.0.0.1.
for file in hosts nsswitch.conf resolv.conf; do [ ! -e /etc/$file ] || mount --bind "$dir/$file" /etc/$file; done
members='["node1.test:7700", "node2.test:7700", "node3.test:7700"]'
for n in 1 2 3 4; do cat /proc/sys/kernel/random/uuid > "$dir/boot_id$n"; done
if is_secure; then
    (umask 077 && ubsctl security key --new > "$work/cluster.key")
    export UBS_IDENTITY="$work/cluster.key"
fi
for n in 1 2 3; do
    # Without a source address of their own, connections to a machine would also seem to come from it.
    for address in 192.0.2.$n 198.51.100.$n; do ip route add local "$address" dev lo src 127.0.0.1; done
    cat > "$dir/metad$n.toml" << END
node_id = $n
data_dir = "$dir/metad$n"
listen = "192.0.2.$n:7700"
metrics_listen = "127.0.0.1:971$n"
$(is_secure || echo 'allow_plaintext_network = true')
$(for m in 1 2 3; do printf '[[member]]\nid = %s\naddress = "node%s.test:7700"\n' $m $m; done)
END
    cat > "$dir/storaged$n.toml" << END
name = "node$n"
data_dir = "$dir/storaged$n"
listen = "198.51.100.$n:4420"
metad = $members
$(for m in $(seq $disks); do printf '[[store]]\npath = "%s"\ncreate_bytes = "128MiB"\n' "$dir/store$n-$m.img"; done)
END
    ! is_secure || install -D -m 600 "$work/cluster.key" "$dir/metad$n/cluster.key"
    start metad $n
done
cat > "$dir/clientd4.toml" << END
name = "node4"
data_dir = "$dir/clientd4"
runtime_dir = "/run/clientd"
metad = $members
ublk.enabled = false
END
wait_for 120 "the cluster" ubsctl volume ls
for n in 1 2 3; do join_and_start storage storaged $n; done
join_and_start client clientd 4
wait_for 120 "the stores" online store $((3 * disks))
wait_for 120 "the host" online host 1
ubsctl volume create data --size 32MiB --stride 3 --wait --timeout 120
ubsctl volume attach data --on node4 --via nbd --wait --timeout 120
writes || fail "the first write"
! prints reachability doctor --cluster-only || fail "the doctor blames a working network"
! grep path-probe "$dir"/storaged?.log || fail "a server logs the doctor as a refused host"

for direction in daddr:to saddr:from; do
    say "a switch drops the jumbo frames ${direction#*:} node3"
    drop ip "${direction%:*}" 198.51.100.3 meta length gt 1500
    writes || fail "a write without node3"
    wait_for 120 "the host's error" prints 'from node4 to 198.51.100.3:4420 has failed' volume explain data
    wait_for 60 "the doctor's warning" prints "node3 .* large packets ${direction#*:} it are lost" doctor --cluster-only
done

say "the switch is repaired"
nft flush chain inet faults input
wait_for 120 "three replicas in sync" in_sync 3
wait_for 60 "permission to stop one machine" ubsctl server can-stop node1

say "the name server fails together with the machine of the leader"
leader=$(ubsctl cluster status | sed -n 's/^.*192\.0\.2\.\([123]\):7700 .* leader .*/\1/p')
[ -n "$leader" ] || fail "metad has no leader"
others=$(seq 3 | grep -vx "$leader")
: > "$dir/hosts"
drop udp dport 53
drop ip daddr "{ 192.0.2.$leader, 198.51.100.$leader }"
crash metad "$leader"
crash storaged "$leader"
writes || fail "a write without DNS"
prints 'DNS has not answered' --metad node1.test:7700 --timeout 3 volume ls || fail "the error does not name DNS"

say "no further machine may stop"
for n in $others; do
    wait_for 60 "a refusal" prints 'metad would lose its quorum, with only 1 of 3' server can-stop "node$n"
done
wait_for 60 "maintenance of the machine that is down" ubsctl server maintenance "node$leader" --for 1h

say "all remaining daemons restart without DNS"
# Every further command could otherwise begin with a connection to the dead member, and wait for its timeout.
UBS_METAD=$(echo "$UBS_METAD" | tr , '\n' | sed "${leader}d" | paste -s -d, -)
ubsctl volume detach data --wait --timeout 120
crash clientd 4
for action in crash start; do
    for n in $others; do
        $action metad "$n"
        $action storaged "$n"
    done
done
start clientd 4
wait_for 120 "the remaining stores" online store $((2 * disks))
wait_for 120 "the host" online host 1
ubsctl volume attach data --on node4 --via nbd --wait --timeout 120
writes || fail "a write after the restart"
echo "writes continued without jumbo frames and without DNS, and each fault was named" | tee "$work/summary"
