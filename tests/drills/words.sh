# shellcheck shell=sh disable=SC2030,SC2031 # `on` changes $machine only in its subshell
# Shared functions of the drills, which source this file first.
#
# Each drill has its own cluster in $DRILL_DIR, on a loopback address of its own. Each daemon represents a machine, on
# which ubsctl finds only that machine's key or identity. Commands run on the administrator's workstation, unless `on`
# names another machine. The operator's commands must appear verbatim in the manual.
set -eu
. tests/lib.sh
work=${DRILL_DIR:?run tests/drills/run.sh}
dir=$work/cluster
via=${DRILL_VIA:-nbd}
ip=127.$((128 + $$ / 65536)).$(($$ / 256 % 256)).$(($$ % 256))
machine=workstation host=dev load='' background='' loads=0 gap=0 copies=3 disks=2
unset UBS_IDENTITY
# Until the cluster exists, UBS_METAD keeps ubsctl away from the default address, where a real metad may listen.
export UBS_DEV_LOOPBACK="$ip" UBS_METAD="$ip:7700"
[ "$via" = ublk ] || export UBS_CLIENTD__UBLK__ENABLED=false

is_secure() { [ "${DRILL_PLAIN:-0}" = 0 ]; }
is_secure || disks=1
needs_security() { is_secure || { echo "needs a secure cluster"; exit 77; }; }

show_logs() { tail_logs 12 "$dir"/*.log; }
wait_pause() { if [ "$2" -lt 2 ]; then sleep 0.3; else sleep 1; fi; }

# One kernel worker closes the files of all killed daemons. If it also had to free a deleted disk, the ports of other
# drills would stay in use meanwhile, for minutes on a file system that is mounted with `discard`.
delete_disks() { find "$1" -xdev -name '*.img' -exec truncate -s 0 {} \; -exec rm {} +; }
finish() {
    _code=$?
    trap - EXIT INT TERM
    set +e
    for _pid in $load $background; do kill -9 "$_pid"; done 2> /dev/null
    for _daemon in $(daemons); do dev kill "$_daemon"; done 2> /dev/null
    delete_disks "$work"
    exit $_code
}
trap finish EXIT
trap 'exit 130' INT TERM

# The commands of the manual

# documented COMMAND [OLD=NEW...]: sets $line to a command from the manual, with its example names and paths replaced.
documented() {
    line=$1
    shift
    grep -qF -- "$line" docs/operating/*.md || fail "the manual does not contain the command: $line"
    for _pair in "$@" "/etc/ublkstor/[a-z]*.toml=$dir/$machine.toml" "/var/lib/ublkstor/metad=$dir/$machine" \
        'runuser -u ublkstor -- =' ' -o ublkstor -g ublkstor='; do
        line=$(printf '%s\n' "$line" | sed "s|${_pair%%=*}|${_pair#*=}|g")
    done
    case $line in
        */etc/ublkstor* | */var/lib/ublkstor* | *' /dev/sd'* | *' /dev/disk'*) fail "an example path remains: $line" ;;
    esac
    echo "$machine\$ $line" >&2
}
manual() { # manual COMMAND [OLD=NEW...]: repeats the command only if `--wait` times out
    documented "$@"
    for _try in 1 2 3 4 5 6 7 8 9 10; do
        _code=0
        eval "$line" || _code=$?
        [ $_code = 4 ] || break
    done
    [ "$_code" = 0 ] || fail "$line: exit code $_code"
}
manual_exits() { # manual_exits CODE COMMAND [OLD=NEW...]
    _expected=$1 _code=0
    shift
    documented "$@"
    eval "$line" || _code=$?
    [ $_code = "$_expected" ] || fail "$line: exit code $_code instead of $_expected"
}
manual_when_ready() { # for a command that is refused until the cluster is ready for it
    documented "$@"
    wait_for 120 "$line" eval "$line"
}
new_token() { # new_token COMMAND [OLD=NEW...]: a token for a name is refused while that name is online
    manual_when_ready "$@"
    grep ^ubs1 "$work/waits.out" > "$work/token"
}
use_token() { manual "$@" "ubs1\.\.\.=$(cat "$work/token")"; }

# Machines

on() ( # on MACHINE COMMAND...
    machine=$1
    shift
    "$@"
)
ssh() { on "$@"; }
ubsctl() (exec_ubsctl "$@")
exec_ubsctl() { exec env XDG_CONFIG_HOME="$work/$machine" ubsctl --config "$work/$machine/ubsctl.toml" "$@"; }
dev() { env ubsctl dev "$@" --dir "$dir" > /dev/null; }
daemons() { env ubsctl dev status --dir "$dir" -o name; }
pid_of() { env ubsctl dev status --dir "$dir" -o json | tr -d '\n' | tr '}' '\n' | grep "\"name\": *\"$1\"" | field pid; }
address_of() { sed -n 's/^listen = "\(.*\)"/\1/p' "$dir/$1.toml"; }
metrics_page() { # metrics_page DAEMON
    curl -fsS --noproxy '*' "http://$(sed -n 's/^metrics_listen = "\(.*\)"/\1/p' "$dir/$1.toml")/metrics"
}
metric() { # metric DAEMON PATTERN [FORMAT]: the sum of the matching samples
    metrics_page "$1" |
        LC_ALL=C awk -v pattern="^$2" -v format="${3:-%.0f}" \
            '$0 ~ pattern { sum += $2; found = 1 } END { if (!found) exit 1; printf format "\n", sum }'
}
systemctl() { # systemctl VERB ...: acts on the daemon of $machine
    case $1 in
        start | enable) dev start "$machine" ;;
        stop | disable) dev stop "$machine" ;;
        restart) dev stop "$machine" && dev start "$machine" ;;
        *) fail "the drills have no systemctl $1" ;;
    esac
}
configure_machine() { # creates the equivalent of /etc/ublkstor
    mkdir "$work/$1"
    touch "$work/$1/ubsctl.toml"
    ln -s "$dir/buckets" "$work/$1/buckets"
    [ ! -e "$dir/$1.toml" ] || ln -s "$dir/$1.toml" "$work/$1/${1%[0-9]}.toml"
}
configure_machine workstation
new_machine() { # new_machine NAME LIKE PORT: configures a daemon like an existing one, without an identity or a disk
    sed "s|$dir/$2|$dir/$1|; s|^name = .*|name = \"$1\"|; s|$(address_of "$2")|$ip:$3|; /^create_bytes/d
        s|^metrics_listen = .*|metrics_listen = \"$ip:$(($3 + 1))\"|" "$dir/$2.toml" > "$dir/$1.toml"
    mkdir "$dir/$1"
    configure_machine "$1"
    _entry=$(printf '"%s": "%s", ' name "$1" kind "${1%[0-9]}" program "$(command -v "${1%[0-9]}")" \
        config "$dir/$1.toml" log "$dir/$1.log" address "$ip:$3" metrics "$ip:$(($3 + 1))")
    sed -i "1s|^.|[{$_entry\"process\": null},|" "$dir/cluster.json"
}
erase() { # erase MACHINE...: deletes everything except the configuration and the data disks
    for _name; do find "$dir/$_name" -mindepth 1 -maxdepth 1 ! -name '*.img' -exec rm -r {} +; done
}
wipe_server() { # the server is lost with its disks
    dev kill "$1"
    delete_disks "$dir/$1"
    rm -r "${dir:?}/$1"
}
save_copy() { cp -a --sparse=always "$dir/$1" "$work/$1.copy"; }
revert() { rm -r "${dir:?}/$1" && cp -a --sparse=always "$work/$1.copy" "$dir/$1"; }
use_bucket() { install -D -m 600 "${UBS_TEST_BUCKET:?run tests/drills/s3_replicas/run.sh}" "$dir/buckets/site.toml"; }

add_administrator() {
    on metad1 new_token 'ubsctl token admin --for alice'
    use_token 'ubsctl join ubs1... --again'
}
create_cluster() { # create_cluster MEMBERS SERVERS STORE_SIZE
    _secure=''
    ! is_secure || _secure=--secure
    dev up --metads "$1" --storageds "$2" --stores "$disks" --store-bytes "$3" --timeout 300 $_secure
    UBS_METAD=$(sed -n 's/^address = "\(.*\)"/\1/p' "$dir/metad1.toml" | paste -s -d, -)
    export UBS_METAD
    for _daemon in $(daemons); do [ -d "$work/$_daemon" ] || configure_machine "$_daemon"; done
    ! is_secure || add_administrator
    wait_for 60 "the stores" stores_online $(($2 * disks))
}

# Stores and volumes

stores_online() { [ "$(ubsctl store ls | grep -c ' online[ ,].*\.img')" = "$1" ]; }
stores_of() { ubsctl store ls --no-headers | awk -v server="$1" '$2 == server {print $1}' | paste -s -d' ' -; }
store_is() { ubsctl store ls --no-headers | grep "^$1 .* $2\( \|$\)"; }
store_at() { ubsctl store ls --no-headers | grep -F " $1" | grep -o '^store-[0-9]*'; } # store_at PATH
disk_of() { ubsctl store show "$1" | awk '$1 == "device" {print $2}'; }
volume_field() { ubsctl volume show "$1" -o json | field "$2"; }
replica_on() { # replica_on SERVER [VOLUME]: prints a store of that server which has a slice of it, or fails
    ubsctl volume show "${2:-data}" | grep "^store-.* $1 " | sed -n 1p | grep -o '^store-[0-9]*'
}
health_is() { [ "$(volume_field "$1" overallHealth)" = "$2" ]; }
wait_until_healthy() { for _volume; do wait_for 180 "$_volume to be healthy" health_is "$_volume" healthy; done; }
in_sync() { [ "$(ubsctl volume show data -o json | grep -c '"inSync": true')" -ge "$1" ]; }

lose_disk() { # lose_disk SERVER: faults its store of `data`, and sets $store and $disk
    store=$(replica_on "$1")
    disk=$(disk_of "$store")
    dev kill "$1"
    delete_disks "$disk"
    sed -i /^create_bytes/d "$dir/$1.toml" # storaged must not recreate the missing file
    dev start "$1"
    wait_for 60 "a faulted store" store_is "$store" faulted
}
list_disk() { printf '\n[[store]]\npath = "%s"\n' "$2" >> "$dir/$1.toml"; } # list_disk SERVER PATH
unlist_disk() {
    awk -v RS= -v ORS='\n\n' -v path="$2" '!index($0, path)' "$dir/$1.toml" > "$work/edited"
    mv "$work/edited" "$dir/$1.toml"
}

import_random() { # import_random VOLUME [OPTION...]
    head -c 24M /dev/urandom > "$work/$1.img"
    ubsctl volume import "$@" --from "$work/$1.img" --raw --shard 4MiB --sector-size 4096
}
check_content() { # check_content VOLUME [IMPORTED_AS]
    ubsctl volume export "$1" --to - --timeout 120 | cmp - "$work/${2:-$1}.img" || fail "$1 has other data"
}

# The load: `ubs-verify` checks every read of the volume `data`, which the clientd of $host serves.

# begin SERVERS [OPTION...]: starts a cluster and the load, by default with three replicas on three stores.
begin() {
    create_cluster 3 "$1" $((640 / disks))MiB
    shift
    [ $# -gt 0 ] || set -- --stride 3
    ubsctl volume create data --size 128MiB "$@" --wait
    attach_data
    ubs-verify write "$device" --journal "$work/journal" --fresh --io-blocks 32 --ops 600 --depth 8 > "$work/load.out" ||
        { cat "$work/load.out"; fail "the first writes"; }
    load_begins continued
}
attach_data() { device=$(ubsctl volume attach data --on "$host" --via "$via" --wait --timeout 300); }
load_begins() { # load_begins continued|clean|unclean: what has happened to the volume since the last load
    attach_data
    loads=$((loads + 1))
    ubs-verify run "$device" --journal "$work/journal" --since "$1" --seed $((loads + 1)) --rate "${DRILL_RATE:-200}" \
        --depth 8 -o json > "$work/load.out" 2>&1 &
    load=$!
    load_lives "at its start"
}
load_lives() { # waits until the journal has grown by more than the requests in flight can explain
    wait_for 120 "progress of the load $1" journal_exceeds $(($(wc -c < "$work/journal") + 2048))
    kill -0 "$load" 2> /dev/null || { cat "$work/load.out"; fail "the load has ended $1"; }
}
journal_exceeds() { ! kill -0 "$load" || [ "$(wc -c < "$work/journal")" -gt "$1" ]; }
load_exits() { # load_exits CODE: 3 means IO errors, but no wrong data. $gap is the longest stall in ms.
    _code=0
    wait "$load" || _code=$?
    load=''
    [ $_code = "$1" ] || { cat "$work/load.out"; fail "the load: exit code $_code"; }
    _gap=$(sed -n 's/.*"longestGapMs": \([0-9]*\).*/\1/p' "$work/load.out" | sort -n | tail -n 1)
    [ "$_gap" -le "$gap" ] || gap=$_gap
    [ "$gap" -lt "${DRILL_GAP_MS:-30000}" ] || fail "no request completed for $gap ms"
}
load_ends() { # the load reads the whole volume before it exits
    load_lives "early"
    kill -TERM "$load"
    load_exits 0
    ubsctl volume detach data --wait --timeout 300
}

# end SUMMARY: reads all data in a new attachment, checks that the replicas are identical, and prints the summary.
end() {
    load_ends
    attach_data
    ubs-verify check "$device" --journal "$work/journal" --since clean --depth 8
    ubsctl volume detach data --wait --timeout 300
    wait_for 120 "$copies replicas in sync" in_sync $copies
    wait_until_healthy data
    ubsctl snapshot create data@end --timeout 300
    manual 'ubsctl snapshot compare data@tue' tue=end
    ubsctl meta fsck
    ! is_secure || check_refused none
    [ ! -e "$work/retired.key" ] || check_refused "$work/retired.key"
    echo "$1; the load never waited longer than $gap ms" | tee "$work/summary"
}
check_refused() { # check_refused IDENTITY: metad serves the administrator, but not this identity
    ubsctl volume ls > /dev/null
    _code=0
    ubsctl --identity "$1" volume ls || _code=$?
    [ $_code = 1 ] || fail "the identity $1: exit code $_code instead of a refusal"
}
