# Shared functions for guest scripts that use the CSI driver. Source it after cluster.sh: `. /usr/lib/ubs/csi.sh`.
# `play_kubernetes` simulates the sidecars and the kubelet.

controller_up() {
    ubs-csi-controller --endpoint /run/controller.sock --metad "$UBS_METAD" >> /tmp/controller.log 2>&1 &
    controller=$!
}
# node_up [HOST]: starts the node plugin for this machine's clientd, or for a second host (with the socket
# /run/HOST.sock).
node_up() {
    _host=${1:-clientd}
    ubs-csi-node --endpoint /run/$_host.sock --host $dir/$_host/run/host.sock >> /tmp/node.log 2>&1 &
    node=$!
}
csi_up() {
    # Several scripts run in one VM, and each of them must see only its own log lines.
    rm -f /tmp/controller.log /tmp/node.log
    export KUBE_NODE=/run/clientd.sock
    controller_up
    node_up
    wait_for 60 "the driver" test -S /run/controller.sock -a -S /run/clientd.sock
}
# cheap_keys DIR: with DIR first in PATH, key derivation is weak, because the default takes minutes under emulation.
# /tmp/arguments records the arguments that a process listing would show.
cheap_keys() {
    mkdir -p "$1"
    cat > "$1/cryptsetup" << END
#!/bin/sh
echo "\$*" >> /tmp/arguments
[ "\$1" != luksFormat ] || set -- "\$@" --pbkdf-memory=32 --pbkdf-parallel=1 --pbkdf-force-iterations=4
exec $(command -v cryptsetup) "\$@"
END
    chmod +x "$1/cryptsetup"
}
# kill_now PID: kills the process and waits until it has exited.
kill_now() {
    kill -9 "$1"
    wait "$1" 2> /dev/null || true
}

# kube VERB...: sets $said to the output.
kube() {
    play_kubernetes "$@" > /tmp/kube.out 2> /tmp/kube.err || {
        cat /tmp/kube.err
        tail -n 20 /tmp/controller.log /tmp/node.log
        fail "kube $*"
    }
    said=$(cat /tmp/kube.out)
}
# kube_refuses WORD VERB...: the call is not retried, and must fail with an error that contains WORD.
kube_refuses() {
    _word=$1
    shift
    if KUBE_RETRY_S=0 play_kubernetes "$@" > /tmp/kube.out 2> /tmp/kube.err; then fail "kube $* was accepted"; fi
    grep -q "$_word" /tmp/kube.err || { cat /tmp/kube.err; fail "kube $*: the error does not contain $_word"; }
}

no_volumes() { [ "$(ubsctl volume ls -o name | wc -l)" = 0 ]; }
csi_down() {
    kill "$controller" "$node"
    wait "$controller" "$node" || fail "the driver did not exit cleanly"
}

# size_of PATH: the size of its file system, in MiB.
size_of() { df -P -m "$1" | awk 'END {print $2}'; }
