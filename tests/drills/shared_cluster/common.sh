# shellcheck shell=bash
# Shared functions of the drills in this directory.
for program in fio jq; do command -v $program > /dev/null || { echo "needs the package $program"; exit 77; }; done
. tests/drills/lib/recovery.sh
shopt -s inherit_errexit
export LC_ALL=C
# shellcheck disable=SC2034 # The drills use it.
seconds=${DRILL_SECONDS:-30}

query() { # query JQ_FILTER UBSCTL_ARGUMENT...: fails if ubsctl fails, or if the result is false or null
    local document
    document=$(ubsctl "${@:2}" -o json) && jq -er "$1" <<< "$document"
}
attach() { ubsctl volume attach "$1" --on "$host" --via nbd --wait --timeout 300; } # prints the URI

fill() { # fill URI MIB: writes data with checksums from the start of a volume
    fio --name=fill --ioengine=nbd --uri="$1" --rw=write --bs=1M --size="$2M" --verify=crc32c --do_verify=0 \
        --verify_state_save=0 --end_fsync=1 --output="$work/fill.fio" || fail "a write has failed: $(cat "$work/fill.fio")"
}

# Pools

create_pools() { # four servers, each with store.img in the default pool and store2.img in the pool hdd
    disks=2
    create_cluster 3 4 320MiB
    for server in storaged{1..4}; do
        sed -i '/store2\.img/a pool = "hdd"' "$dir/$server.toml"
        on "$server" systemctl restart storaged
    done
    wait_for 60 "two pools" query '[.items[].stores] == [4, 4]' pool ls
    wait_for 60 "the stores" stores_online 8
    echo '{}' > "$work/pools.json"
}
expect_pool() { # expect_pool POOL NAME_PREFIX: records the pool by UUID, because a rebuild loses the names
    query "$(cat "$work/pools.json") + ([.items[] | select(.name | startswith(\"$2\")) | {(.id): \"$1\"}] | add)" \
        volume ls > "$work/pools.new"
    mv "$work/pools.new" "$work/pools.json"
}
is_settled() {
    query "(.items | length) == $(jq length "$work/pools.json") and all(.items[];
        .overallHealth == \"healthy\" and all(.slices[]; .inSync and (.joining or .leaving | not)))" volume ls
}
# The path of a store determines its true pool, so a pool that metad has lost or confused is detected too.
check_pools() { # check_pools WHEN
    local stores wrong
    wait_for 900 "healthy volumes $1" is_settled
    wait_for 60 "the paths of the stores" query 'all(.items[]; .path | endswith(".img"))' store ls
    stores=$(query '[.items[] | {(.id | tostring):
        (if .path | endswith("store2.img") then "hdd" else "default" end)}] | add' store ls)
    wrong=$(query "$stores as \$stores | $(cat "$work/pools.json") as \$pools | [.items[] |
        select(([.pool, \$stores[.slices[].store | tostring]] | unique) != [\$pools[.id]]) | .name] | join(\" \")" volume ls)
    [ -z "$wrong" ] || fail "volumes in the wrong pool $1: $wrong"
}

# Measurements

now_ms() { date +%s%3N; }
start_fio() { # start_fio NAME URI SECONDS [OPTION...]: reads in the background, and logs the time of each completion
    fio --thread --name="$1" --ioengine=nbd --uri="$2" --time_based --runtime="$3" --rw=randread --bs=4k --eta=never \
        --write_lat_log="$work/$1" --log_unix_epoch=1 --output="$work/$1.fio" "${@:4}" > /dev/null &
    background+=" $!"
}
wait_for_background() {
    local pid
    for pid in $background; do wait "$pid" || { cat "$work"/*.fio; fail "a background job has failed"; }; done
    background=''
}
iops_between() { # iops_between NAME FROM_MS TO_MS: according to the log of a fio that has ended
    awk -F, -v from="$2" -v to="$3" '$1 >= from && $1 < to { n++ } END { printf "%.0f\n", n * 1000 / (to - from) }' \
        "$work/$1_lat.1.log"
}
steady_iops() { # steady_iops NAME: leaves out the first two seconds, which contain the burst
    local log=$work/$1_lat.1.log
    iops_between "$1" $(($(head -n 1 "$log" | cut -d, -f1) + 2000)) "$(tail -n 1 "$log" | cut -d, -f1)"
}
check_near() { # check_near WHAT FOUND EXPECTED PERCENT
    say "$1: $2, expected $3"
    (($3 > 0 && $2 * 100 >= $3 * (100 - $4) && $2 * 100 <= $3 * (100 + $4))) || fail "$1 is off by more than $4 %"
}
