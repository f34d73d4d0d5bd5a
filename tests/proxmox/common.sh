# shellcheck shell=sh
# Shared functions of the Proxmox drills. The folder $etc stands for /etc/pve of the Proxmox cluster that makes a call.
. tests/drills/words.sh
etc=$work/pve identity=none migrated_from='' replicas=2

as_hypervisor() { UBS_IDENTITY=$identity XDG_CONFIG_HOME=$work/workstation "$@"; }
pve() { # pve NODE FUNCTION [ARGUMENT...]
    _node=$1
    shift
    as_hypervisor env PVE_MIGRATED_FROM="$migrated_from" \
        perl -I deploy/proxmox -I "$PVE_MODULES" tests/proxmox/storage.pl "$_node" "$etc/$_node.cfg" "$@"
}
configure_node() { # configure_node NODE DAEMON: adds the storages fast and other
    mkdir -p "$etc"
    for _storage in fast other; do
        printf 'ublkstor: %s\n\tshared 1\n\tubs-replicas %s\n\tubs-via nbd\n\tubs-nbd-socket %s\n\n' \
            $_storage $replicas "$dir/$2/run/nbd.sock"
    done > "$etc/$1.cfg"
}
join_as_hypervisor() {
    is_secure || return 0
    identity=$work/hypervisor.pem
    new_token 'ubsctl token csi'
    use_token 'ubsctl join ubs1... --name pve1 --identity /etc/ublkstor/hypervisor.pem' "/etc/ublkstor=$work"
}
writes() { qemu-io -f raw -c "write -q -P $1 512 1M" -c flush "$(pve "$2" path "$3")"; } # writes BYTE NODE DISK
reads() { qemu-io -r -f raw -c "read -q -P $1 512 1M" "$(pve "$2" path "$3" "${4:--}")"; } # ... [SNAPSHOT]
refused() { # refused TEXT NODE FUNCTION [ARGUMENT...]
    _text=$1
    shift
    if pve "$@" 2> "$work/refusal"; then fail "$* succeeded"; fi
    grep -F "$_text" "$work/refusal" || fail "$*: $(cat "$work/refusal")"
}
is_empty() { _names=$(ubsctl "$1" ls -o name) && [ -z "$_names" ]; }
