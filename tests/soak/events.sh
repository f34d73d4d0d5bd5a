# shellcheck shell=bash disable=SC2154 # scenario.sh sets the variables
# The events of one round of the soak. Each begins with healthy volumes, and deletes what it creates.

loads_advance() { # loads_advance WHEN
    wait_for_commits "$1"
    load_advances
}
check_replicas() {
    ctl snapshot create db@check data@check
    ctl snapshot compare db@check
    ctl snapshot compare data@check
    ctl snapshot rm db@check data@check
}
servers_of() { ctl volume show "$1" -o json | jq -r '.slices[].server' | sort; }
in_rotation() { awk -v round="$round" '{ lines[NR] = $0 } END { print lines[round % NR + 1] }'; } # selects one line

# The load soon overwrites its own blocks, which could hide a lost write. These ranges are written once in each round.
marker() { printf 'soak %02d %08d' "$1" "$round"; } # marker OFFSET_MIB
marked_io() { # marked_io write|read OFFSET_MIB SIZE
    timeout "$limit_s" fio --name=marked --thread --ioengine=nbd --uri="$uri" --rw="$1" --offset="$2m" --size="$3" \
        --bs=4k --iodepth=8 --end_fsync=1 --verify=pattern --verify_pattern="\"$(marker "$2")\"" --verify_fatal=1 \
        --verify_state_save=0 > marked.log 2>&1 || fail "the $1 of data at $2 MiB has failed, or has found wrong data"
}

leader_is() { [ "$(ubsctl meta members | awk '$4 == "leader" { print $1 }')" = "$1" ]; }
make_leader() { leader_is "$1" || { ubsctl meta transfer --to "$1" && leader_is "$1"; }; }
kill_daemons() {
    local victim member=$((2 + round % 2))
    victim=$(servers_of db | comm -12 - <(servers_of data) | grep -vx storaged1 | in_rotation)
    wait_for "$limit_s" "metad$member to lead" make_leader $member
    dev kill "$victim"
    dev kill metad$member
    dev kill clientd2
    dev start clientd2
    marked_io write 48 1m
    loads_advance "without $victim and metad$member"
    dev start metad$member
    dev start "$victim"
    wait_for "$limit_s" "the stores" stores_online 4
    wait_until_healthy db data
    marked_io read 48 1m
    wait_for "$limit_s" "metad1 to lead" make_leader 1
}

move_replicas() {
    local source
    source=$(servers_of db | in_rotation)
    ctl snapshot create db@moved data@moved
    remember db@moved data@moved
    ctl server drain "$source" --wait
    ! replica_on "$source" db || fail "db still has a replica on $source"
    ctl server uncordon "$source"
    compare "after the drain of $source"
    ctl snapshot compare db@moved
    ctl snapshot compare data@moved
    ctl snapshot rm db@moved data@moved
}

free_space_is() { [ "$(ubsctl store show "$1" -o json | field freeSpace)" = "$2" ]; }
fill_store() {
    local target store filler
    target=$(servers_of db | comm -12 - <(servers_of data) | in_rotation)
    store=$(replica_on "$target" db)
    ctl volume create filler --size "${store_mib}MiB" --replicas 1 --server "$target" --wait
    ctl store cordon "$store" # Otherwise metad would move replicas away before the store is full.
    ctl snapshot create db@full data@full # From now on, overwrites need space.
    filler=$(ctl volume attach filler --on dev --via nbd --wait)
    fio --name=filler --thread --ioengine=nbd --uri="$filler" --rw=write --bs=1m > filler.log 2>&1 &
    background=$!
    wait_for "$limit_s" "$store to be full" free_space_is "$store" full
    marked_io write 52 2m
    loads_advance "while $store is full"
    # The filler's last write still waits for space, or has failed by now.
    has_ended "$background" || kill -KILL "$background"
    ! wait "$background" 2> /dev/null || fail "$store has accepted more data than it can hold"
    background=''
    ctl volume detach filler --wait
    ctl volume delete filler --now --yes --wait
    wait_for "$limit_s" "free space on $store" free_space_is "$store" ample
    ctl store uncordon "$store"
    wait_until_healthy db data
    marked_io read 52 2m
    ctl snapshot rm db@full data@full
}

healed_on() { metric "$1" 'ubs_healing_events_total.kind="healed"'; }
has_healed() { [ "$(healed_on "$1")" -gt "$2" ]; }
corrupt_block() { # on two of its three replicas
    local target disk offset
    local -A healed
    marked_io write 56 4k
    ctl snapshot create data@corrupt
    for target in $(servers_of data | sed $((round % 3 + 1))d); do
        healed[$target]=$(healed_on "$target")
        disk=$(disk_of "$(replica_on "$target")")
        offset=$(grep -aboF "$(marker 56)" "$disk" | awk -F: '$1 % 4096 == 0 { print $1 }') ||
            fail "$disk lacks the marked block"
        # storaged is running. A buffered write could also write back outdated neighbours of the block.
        dd if=/dev/urandom of="$disk" bs=4k count=1 seek="$offset" oflag=direct,seek_bytes conv=notrunc status=none
    done
    marked_io read 56 4k
    # A comparison reads all replicas, so both stores find the block. It fails until they have repaired it.
    wait_for "$limit_s" "equal replicas" ctl snapshot compare data@corrupt
    for target in "${!healed[@]}"; do wait_for "$limit_s" "a repair on $target" has_healed "$target" "${healed[$target]}"; done
    marked_io read 56 4k
    ctl snapshot rm data@corrupt
}

verify_copy() { # verify_copy VOLUME: runs a second PostgreSQL on it, and deletes it
    mkdir "$1"
    mv "$1.acknowledged" "$1"
    (
        # shellcheck disable=SC2034 # They describe the first PostgreSQL, which `abort_database` must not stop here.
        pgbench='' server='' qemu='' nbdfuse='' device=''
        cd "$1" || exit
        trap abort_on_failure EXIT
        prepare_directory
        verify "$1"
    )
    rm -r --one-file-system "$1"
    ctl volume delete "$1" --now --yes --wait
}
restore_database() {
    acknowledged > clone.acknowledged
    ctl snapshot create db@cloned
    ctl snapshot clone db@cloned clone --wait
    verify_copy clone
    ctl snapshot rm db@cloned

    acknowledged > restored.acknowledged
    ctl backup create db --bucket site
    ctl backup prune db --bucket site --keep-last 2
    ctl backup restore db --bucket site --to restored
    verify_copy restored
}
