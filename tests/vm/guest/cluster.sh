# Shared functions for guest scripts that need a cluster. Source it after the prelude: `. /usr/lib/ubs/cluster.sh`.
# The cluster is stored on the caller's disk `cluster`. `$dir` is its directory, and `$dev` is the attached device.

mount_cluster() {
    mkdir -p /mnt/cluster
    mount /dev/disk/by-serial/cluster /mnt/cluster
    dir=/mnt/cluster/dev
}

# cluster_up [OPTIONS OF dev up...]: creates or starts the cluster within UBS_TEST_UP_SECONDS. A busy machine needs more
# than the default of 90.
# Each server has two stores, or $stores, of 384 MiB, or $store_bytes.
cluster_up() {
    load_block_driver
    ubsctl dev up --dir $dir --stores "${stores:-2}" --store-bytes "${store_bytes:-402653184}" --timeout "${UBS_TEST_UP_SECONDS:-90}" "$@" > /tmp/up.out || { cat /tmp/up.out; fail "dev up"; }
    UBS_METAD=$(sed -n 's/^address = "\(.*\)"/\1/p' $dir/metad1.toml | tr '\n' ',' | sed 's/,$//')
    export UBS_METAD
}

new_cluster() {
    mkfs.ext4 -q -F /dev/disk/by-serial/cluster
    mount_cluster
    cluster_up "$@"
}

cluster_down() {
    ubsctl dev down --dir $dir > /dev/null || fail "dev down"
    umount /mnt/cluster
}

show_logs() { tail_logs "${TAIL:-25}" $dir/*.log; }

# second_host NAME: starts or restarts another clientd on this machine, and sets $second to its process ID.
second_host() {
    mkdir -p $dir/$1
    sed -e "s/^name = .*/name = \"$1\"/" -e "s|^data_dir = .*|data_dir = \"$dir/$1\"|" -e "s|^runtime_dir = .*|runtime_dir = \"$dir/$1/run\"|" \
        -e '/^metrics_listen/d' -e '/^listen/d' $dir/clientd.toml > $dir/$1.toml
    clientd --config $dir/$1.toml >> $dir/$1.log 2>&1 &
    second=$!
}

state_is() { [ "$(ubsctl volume show "$1" -o json | field state)" = "$2" ]; }

# attach NAME HOST: sets $dev.
attach() {
    ubsctl volume attach "$1" --on "$2" --wait --timeout 60 > /tmp/attach.out || { cat /tmp/attach.out; fail "attach $1 on $2"; }
    dev=$(ubsctl volume show "$1" -o json | field device)
    [ -b "$dev" ] || fail "no device: '$dev'"
}

# Prints the name and process ID of every running daemon.
daemons() { ubsctl dev status --dir $dir -o json | awk -F'"' '/"name"/ {n = $4} /"pid"/ {gsub(/[^0-9]/, "", $3); if ($3 != "") print n, $3}'; }

pid_of() { daemons | awk -v n="$1" '$1 == n {print $2}'; }

# ends PID CODE WHAT: waits for a background command, which must exit with CODE.
ends() {
    _code=0
    _limit=$(($(now) + 120))
    while kill -0 "$1" 2> /dev/null; do
        [ "$(now)" -lt $_limit ] || fail "$3: did not end"
        sleep 0.5
    done
    wait "$1" || _code=$?
    [ "$_code" = "$2" ] || { cat /tmp/verify*.out; fail "$3: exit code $_code, expected $2"; }
}

# stop_fio PID: stops a fio that watches /tmp/stop and writes to /tmp/verify.out, and checks that it has verified data.
stop_fio() {
    touch /tmp/stop
    ends "$1" 0 fio
    grep 'err= 0' /tmp/verify.out || fail "fio saw errors"
    grep 'issued rwts: total=[1-9]' /tmp/verify.out || fail "fio verified nothing"
}

# moves WHAT [SECONDS]: checks that IO on $dev makes progress, and that the background load $verify is still running.
moves() {
    _before=$(done_count)
    wait_for "${2:-60}" "IO after $1" goes_on_or_ends
    kill -0 $verify 2> /dev/null || { ends $verify 0 "the load"; fail "the load ended early"; }
}
done_count() { awk '{print $1 + $5 + $12}' /sys/block/${dev##*/}/stat; }
goes_on() { [ "$(done_count)" -gt "$((_before + 40))" ]; }
goes_on_or_ends() { goes_on || ! kill -0 $verify 2> /dev/null; }

# The bytes in use on all stores: according to the servers' last reports, and according to a direct query.
reported() { ubsctl store ls -o json | awk -F'[:,]' '/"usedBytes"/ {sum += $2} END {print sum + 0}'; }
allocated() { ubsctl store space -o json | awk -F'[:,]' '/"allocatedBytes"/ {sum += $2} END {print sum + 0}'; }

# count_used: waits until the reports agree with the stores, and sets $used.
count_used() { wait_for 60 "current reports of the used space" agree; }
agree() { used=$(reported) && [ "$used" = "$(allocated)" ]; }

# same_replicas NAME...: the volumes must be detached. Waits for offline resilvers to finish, stops the storage servers,
# and compares the data of all three.
same_replicas() {
    for _name in "$@"; do wait_for 180 "all stores of $_name to be in sync" is_whole "$_name"; done
    for _one in 1 2 3; do ubsctl dev stop --dir $dir storaged$_one > /dev/null; done
    for _name in "$@"; do
        _volume=$(ubsctl volume show "$_name" -o json | field id)
        ubs-verify compare --volume "$_volume" $dir/storaged[123]/store*.img \
            > /tmp/compare.out || { cat /tmp/compare.out; fail "the replicas of $_name differ"; }
        cat /tmp/compare.out
        # The comparison skips replicas that are not in sync, so check that it covered all three.
        grep -q ' 0 differ, in .*/storaged1/.*/storaged2/.*/storaged3/' /tmp/compare.out || fail "a replica of $_name was left out"
    done
}
# For a detached volume. If a store is out of sync, the state is "detached,degraded".
is_whole() { [ "$(ubsctl volume show "$1" -o json | grep -cE '"state": "detached"|"maintainedBy": ""')" = 2 ]; }

# only_flushes_write: disables periodic and threshold-based write-back, so that only a flush writes to the medium.
only_flushes_write() {
    echo 0 > /proc/sys/vm/dirty_writeback_centisecs
    echo 80 > /proc/sys/vm/dirty_background_ratio
    echo 90 > /proc/sys/vm/dirty_ratio
}

# cached_store NUMBER: puts the store of a stopped storaged on a drive with a volatile cache: a loop device, whose
# writes stay in this machine's memory until a flush. Needed again after each boot.
cached_store() {
    _home=$dir/storaged$1
    modprobe loop
    [ -e $_home/medium.img ] || mv $_home/store.img $_home/medium.img
    _drive=$(losetup --find --show $_home/medium.img)
    ln -sf "$_drive" $_home/store.img
}
