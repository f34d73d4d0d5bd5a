#!/bin/sh
# Four unequal servers fill up under mounted ext4 and xfs. Each remedy that `volume explain` names must, alone and on a
# cluster of its own, let the waiting writes finish. Needs root, nbdfuse and qemu-io; REMEDIES="NAME..." selects some.
[ -n "${OWN_MOUNTS:-}" ] || OWN_MOUNTS=1 exec unshare --mount sh "$0" "$@"
. tests/drills/words.sh
fuses='' devices='' writers=''

unmount_all() {
    for _name in ext4 xfs; do umount --lazy "$work/$_name" 2> /dev/null || true; done
    for _device in $devices; do losetup --detach "$_device"; done
    for _pid in $writers $fuses; do kill -9 "$_pid" 2> /dev/null || true; done
    for _name in ext4 xfs; do umount --lazy "$work/fuse-$_name" 2> /dev/null || true; done
    fuses='' devices='' writers=''
}
finish_mounted() {
    _status=$?
    unmount_all
    set +e
    (exit $_status)
    finish
}
trap finish_mounted EXIT

enlarge() { # enlarge STORE TRUNCATE_SIZE
    truncate -s "$2" "$(disk_of "$1")"
    ubsctl store grow "$1" > /dev/null
}
attach_new() { # attach_new NAME SIZE: sets $uri
    ubsctl volume create "$1" --size "$2" --stride $((4 * disks)) --shard 4MiB --wait > /dev/null
    uri=$(ubsctl volume attach "$1" --on dev --via nbd --wait 2> /dev/null)
}
mount_new() { # mount_new FILE_SYSTEM SIZE: the volume and its mount point are named after the file system
    attach_new "$1" "$2"
    mkdir -p "$work/fuse-$1" "$work/$1"
    nbdfuse --connections 1 "$work/fuse-$1/disk" "$uri" 2>> "$work/nbdfuse.out" &
    fuses="$fuses $!"
    wait_for 30 "nbdfuse" test -s "$work/fuse-$1/disk"
    _device=$(losetup --find --show --sector-size 4096 --direct-io=on "$work/fuse-$1/disk")
    devices="$devices $_device"
    "mkfs.$1" -q "$_device"
    mount "$_device" "$work/$1"
    dd if="$work/data" of="$work/$1/before" bs=1M conv=fsync status=none
}
status_is() { [ "$(ubsctl status | awk '$1 == "health" {print $2}')" = "$1" ]; }
writers_have_ended() {
    for _pid in $writers; do ! kill -0 "$_pid" 2> /dev/null || return 1; done
}

start_cluster() {
    # With these sizes, metad cannot free space by a move. Each disk also needs about 12 MiB for its metadata.
    create_cluster 1 4 $((180 / disks + 12))MiB
    for _extra in storaged2:16M storaged3:24M storaged4:32M; do
        for _store in $(stores_of "${_extra%:*}"); do enlarge "$_store" "+${_extra#*:}"; done
    done
    ubsctl cluster limits --overcommit-percent 1000 > /dev/null
    mount_new ext4 128MiB
    mount_new xfs 320MiB
}

# Leaves 64 MiB of a deleted file on ext4, and as much in a snapshot that nothing else uses.
waste_space() {
    dd if=/dev/urandom of="$work/ext4/deleted" bs=1M count=64 conv=fsync status=none
    rm "$work/ext4/deleted"
    sync -f "$work/ext4"
    attach_new logs 512MiB
    qemu-io -f raw -c 'write -q 448M 64M' "$uri"
    ubsctl snapshot create logs@old > /dev/null
    qemu-io -f raw -d unmap -c 'discard -q 448M 64M' "$uri"
}

# Writes to the volume `logs` until a write has waited for 8 s, and then starts writers on these file systems.
fill_up() { # fill_up FILE_SYSTEM...
    _mib=0
    while timeout 8 qemu-io -f raw -c "write -q ${_mib}M 16M" "$uri"; do
        _mib=$((_mib + 16))
        [ $_mib -lt 448 ] || fail "the stores do not fill up"
    done
    for _name; do
        dd if="$work/data" of="$work/$_name/after" bs=1M conv=fsync status=none &
        writers="$writers $!"
    done
    wait_for 10 "the volume xfs to be unavailable" health_is xfs unavailable
    wait_for 10 "a critical status" status_is critical
    ubsctl volume explain xfs | tee "$work/advice"
}
advises() { grep -q -- "$1" "$work/advice" || fail "volume explain does not mention $1"; }

trim() {
    advises fstrim
    fstrim "$work/ext4"
}
delete_snapshot() {
    advises 'ubsctl snapshot rm'
    ubsctl snapshot rm logs@old --yes
}
add_server() {
    advises 'add a server with a store of at least [0-9.]* MiB'
    _mib=$(sed -n 's/.*a store of at least \([0-9]*\).*/\1/p' "$work/advice" | sort -n | tail -1)
    # A new server gets stores of the size that the first one is configured with.
    sed -i "s/^create_bytes = .*/create_bytes = $(((_mib + 1) << 20))/" "$dir/storaged1.toml"
    dev up --storageds 5 --timeout 300
}
grow_store() {
    advises 'ubsctl store grow'
    for _store in $(ubsctl store ls -o name); do
        ! grep -qw -- "$_store" "$work/advice" || enlarge "$_store" +256M
    done
}

check_data() { # check_data FILE_SYSTEM...: those that were written while the stores were full
    wait_for 55 "the waiting writes" writers_have_ended
    for _pid in $writers; do wait "$_pid" || fail "a waiting write has failed"; done
    for _name in ext4 xfs; do
        _device=$(findmnt --noheadings --output SOURCE "$work/$_name")
        umount "$work/$_name"
        mount -o ro "$_device" "$work/$_name"
        cmp "$work/data" "$work/$_name/before"
        ubsctl snapshot create "$_name@end" > /dev/null
        ubsctl snapshot compare "$_name@end"
    done
    for _name; do cmp "$work/data" "$work/$_name/after"; done
}

head -c 8M /dev/urandom > "$work/data"
for remedy in ${REMEDIES:-trim delete_snapshot add_server grow_store}; do
    say "the stores fill up, and the remedy is: $remedy"
    # FUSE holds back the discards of a file while a write to it waits.
    [ "$remedy" = trim ] && written=xfs || written='ext4 xfs'
    start_cluster
    waste_space
    # shellcheck disable=SC2086 # a list of names
    fill_up $written
    "$remedy"
    # shellcheck disable=SC2086
    check_data $written
    unmount_all
    ubsctl dev kill clientd --dir "$dir"
    ubsctl dev down --dir "$dir" --wipe > /dev/null
done
echo "each remedy alone let the waiting writes finish" | tee "$work/summary"
