#!/usr/bin/env bash
# Follows docs/install.md on three machines, each of which is a set of namespaces with the packages' example
# configurations. The cluster must be secure from the beginning. Then the first member of metad loses its disk.
# A script stands in for systemctl, a file for the disk, and NBD for ublk. `first-day.sh` uses the real ones.
# PROGRAMS: the directory of the programs [default: target/debug]. Exit code 77: the user is not root.
set -euo pipefail
cd "$(dirname "$0")/../.."
[ "$(id -u)" = 0 ] || { echo "needs root"; exit 77; }
# All processes of the test end with the first process of this PID namespace.
[ $$ = 1 ] || exec unshare --net --pid --fork --kill-child --mount-proc "tests/deploy/$(basename "$0")"

programs=$(cd "${PROGRAMS:-${CARGO_TARGET_DIR:-target}/debug}" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
unset UBS_METAD UBS_IDENTITY XDG_CONFIG_HOME
export HOME=$work PATH=$work/bin:$programs:$PATH
machines=()

fail() {
    tail -n 12 "$work"/node*/lib/*.log
    echo "three-machines: $*"
    exit 1
}
on() { nsenter --target "${machines[$1]}" --net --mount --uts --wd=. bash -o pipefail -c "$2"; } # on MACHINE COMMAND
manual() { # manual MACHINE COMMAND: runs a command, which must appear verbatim in the manual
    grep -qF -- "$2" docs/install.md || fail "the manual does not contain the command: $2"
    echo "node$1# $2" >&2
    on "$1" "${2/\/dev\/sdb//var/lib/sdb}" || fail "node$1: $2"
}
wait_for() { # wait_for WHAT COMMAND...
    local deadline=$((SECONDS + 120))
    until "${@:2}" > "$work/wait.out" 2>&1; do
        [ $SECONDS -lt $deadline ] || { cat "$work/wait.out"; fail "timed out waiting for $1"; }
        sleep 0.3
    done
}
has_logged() { grep -qF -- "$2" "$work/node$1/lib/metad.log"; }
key_of() { cat "$work/node$1/lib/ublkstor/metad/cluster.key"; }

mkdir "$work/bin"
cat > "$work/bin/systemctl" << 'END'
#!/bin/bash
daemon=${*: -1}
is_active() { [ -e "/run/$daemon.pid" ]; }
case $1 in
    is-active) is_active ;;
    stop) kill -9 "$(cat "/run/$daemon.pid")" && rm "/run/$daemon.pid" ;;
    enable)
        is_active && exit
        [ ! -e "/run/$daemon.fails" ] || { echo "Job for $daemon.service failed." >&2; exit 1; }
        mkdir -p "/var/lib/ublkstor/$daemon" "/run/ublkstor/$daemon"
        UBS_CLIENTD__UBLK__ENABLED=false "$daemon" --config "/etc/ublkstor/$daemon.toml" >> "/var/lib/$daemon.log" 2>&1 &
        echo $! > "/run/$daemon.pid"
        ;;
    *) exit 2 ;;
esac
END
chmod +x "$work/bin/systemctl"

ip link add cluster type bridge
ip link set cluster up
for n in 1 2 3; do
    root=$work/node$n
    mkdir -p "$root"/{etc/ublkstor,lib,run/systemd/system}
    cp deploy/etc/{metad,storaged,clientd}.toml "$root/etc/ublkstor"
    truncate -s 256M "$root/lib/sdb"
    unshare --net --mount --uts sh -ec "hostname node$n; mount --bind $root/run /run; mount --bind $root/lib /var/lib
        mount --bind $root/etc /etc; touch /run/booted; exec sleep infinity" &
    machines[n]=$!
    wait_for "node$n" test -e "$root/run/booted"
    ip link add "node$n" master cluster up type veth peer name eth0 netns "${machines[n]}"
    on $n "ip address add 192.0.2.$n/24 dev eth0 && ip link set eth0 up && ip link set lo up"
done

echo "== metad"
for n in 1 2 3; do
    sed -i "s/^node_id = 1/node_id = $n/" "$work/node$n/etc/ublkstor/metad.toml"
    manual $n 'systemctl enable --now metad'
done
wait_for "the cluster key" has_logged 1 "created the cluster key"
for n in 2 3; do has_logged $n "on member 1 (192.0.2.1:7700)" || fail "member $n does not say where to get a token"; done
mapfile -t joins < <(manual 1 'ubsctl token metad' | grep 'ubsctl join')
[ ${#joins[@]} = 2 ] || fail "expected two join commands, found ${#joins[@]}"
on 2 "${joins[0]}"
on 3 "${joins[1]}"

echo "== storaged and clientd"
join='ubsctl token storage,client | ubsctl join - --store /dev/sdb'
touch "$work/node3/run/clientd.fails"
if on 3 "${join/\/dev/\/var\/lib}"; then fail "join did not report that clientd failed to start"; fi
rm "$work/node3/run/clientd.fails"
for n in 1 2 3; do manual $n "$join"; done
is_serving() { [ "$(on 1 'ubsctl store ls; ubsctl host ls' | grep -cw online)" = 6 ]; }
wait_for "three stores and three hosts" is_serving
on 2 'ubsctl server ls' | grep 192.0.2.3:4420 || fail "node3 does not listen on its own address"

echo "== a volume"
on 1 'ubsctl volume create data --size 64MiB --wait && ubsctl volume attach data --on node1 --wait'
head -c 8M /dev/urandom > "$work/written"
uri=$(on 1 'ubsctl volume show data' | grep -om 1 'nbd+unix://[^ ]*')
on 1 "qemu-img convert -n -f raw -O raw $work/written '$uri'"
on 2 'ubsctl volume detach data --wait'
on 2 "ubsctl volume export data --to $work/read"
cmp -n 8M "$work/written" "$work/read"
on 3 'ubsctl status' | grep '^security  *required.*encrypted' || fail "the cluster is not secure"
if on 1 'ubsctl --identity none volume ls'; then fail "metad accepted plaintext"; fi
on 1 'ubsctl doctor --cluster-only' | grep '^ok .* security' || fail "the doctor does not confirm security"

echo "== the first member loses its disk"
on 1 'systemctl stop metad && rm -r /var/lib/ublkstor/metad'
wait_for "the member to exit" on 1 '! ss -Hltn sport = 7700 | grep .'
on 1 'systemctl enable --now metad'
wait_for "the request for a token" has_logged 1 "ubsctl token metad --for 1"
! key_of 1 2> /dev/null || fail "member 1 created a second key"
on 1 "ubsctl join $(on 2 'ubsctl token metad --for 1')"
[ "$(key_of 1)" = "$(key_of 2)" ] || fail "member 1 has another key"
on 2 'ubsctl meta add 1 192.0.2.1:7700 --wait'
wait_for "member 1 to serve" on 1 'ubsctl volume show data'
echo "three-machines: the manual's commands build a secure cluster"
