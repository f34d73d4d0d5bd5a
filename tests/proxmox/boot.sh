#!/bin/sh
# A node boots before metad and the storage server. The command of its unit waits for both, with the role csi.
. tests/proxmox/common.sh

unit_command() { # unit_command TIME_LIMIT
    _command=$(sed -n "s|/etc/ublkstor|$work|g; s|--timeout 5m|dev --timeout $1|; s|^ExecStart=||p" \
        deploy/proxmox/ublkstor-proxmox-wait.service)
    XDG_CONFIG_HOME=$work/workstation sh -c "exec $_command"
}

replicas=1
create_cluster 1 1 256MiB
join_as_hypervisor
configure_node dev clientd
disk=$(pve dev vdisk_alloc fast 100 raw - 4096)
for daemon in clientd storaged1 metad1; do dev kill $daemon; done

say "the unit accepts the exit code of the time limit"
code=0
unit_command 2s || code=$?
grep -x "SuccessExitStatus=$code" deploy/proxmox/ublkstor-proxmox-wait.service || fail "the unit fails with exit code $code"

say "the daemons start one after the other"
unit_command 2m > "$work/unit" 2>&1 &
background=$!
wait_for 60 "the wait for metad" grep waiting "$work/unit"
dev start metad1
wait_for 60 "the wait for clientd" grep 'start its clientd' "$work/unit"
dev start clientd
wait_for 60 "the wait for the replica" grep 'too few in-sync replicas' "$work/unit"
dev start storaged1
wait "$background" || fail "the wait failed: $(cat "$work/unit")"
background=''
pve dev activate_volumes "[$disk]"
writes 1 dev "$disk"
echo "the guest started after the wait"
