# shellcheck shell=sh
# The steps that the recoveries share. Those that concern keys and identities do nothing in a plain cluster.
. tests/drills/words.sh

# Leaves the old key in retired.key, which `end` tries, and the line that the operator saves in cluster.key.
rotate_key() {
    is_secure || return 0
    begin_rotation
    finish_rotation
}
begin_rotation() {
    say "the key is rotated"
    cp -p "$dir/metad1/cluster.key" "$work/retired.key"
    ubsctl --identity "$work/retired.key" volume ls > /dev/null
    manual 'ubsctl security rekey'
    (umask 077 && on metad1 manual 'ubsctl security key' > "$work/cluster.key")
}
finish_rotation() {
    manual 'ubsctl security renew'
    manual_when_ready 'ubsctl security rekey --finish'
    load_lives "with the new key"
}
install_saved_key() {
    is_secure || return 0
    manual 'install -d -o ublkstor -g ublkstor -m 700 /var/lib/ublkstor/metad'
    manual 'install -o ublkstor -g ublkstor -m 600 cluster.key /var/lib/ublkstor/metad/' "cluster.key=$work/cluster.key"
}
give_key() { # give_key FROM_MACHINE TO_MACHINE [--again]
    is_secure || return 0
    on "$1" new_token 'ubsctl token metad --for 3' "3=$(sed -n 's/^node_id = //p' "$dir/$2.toml")"
    on "$2" use_token "ubsctl join ubs1...${3:+ $3}"
}
join_again() { # join_again MACHINE: for a storaged or clientd that is stopped
    is_secure || return 0
    case $1 in
        storaged*) _role=storage ;;
        *) _role=client ;;
    esac
    new_token 'ubsctl token storage --for node4' "storage=$_role" "node4=$(sed -n 's/^name = "\(.*\)"/\1/p' "$dir/$1.toml")"
    on "$1" use_token 'ubsctl join ubs1... --again'
}
join_with_disks() { # join_with_disks SERVER [OPTIONS]: uses the last token, with an empty disk in place of each missing one
    mkdir -p "$dir/$1"
    truncate -s 320M "$dir/$1/store.img" "$dir/$1/store2.img"
    on "$1" use_token 'ubsctl join ubs1... --store /dev/sdb' "/dev/sdb=$dir/$1/store.img --store $dir/$1/store2.img ${2:-}"
    dev start "$1"
}

lose_members() {
    for _member; do dev kill "$_member"; done
    erase "$@"
}
recover() {
    manual 'runuser -u ublkstor -- metad --config /etc/ublkstor/metad.toml --recover ublkstor' 'recover ublkstor=recover dev'
}
restore() { # restore [OPTION...]
    manual 'runuser -u ublkstor -- metad --config /etc/ublkstor/metad.toml --restore ublkstor' "restore ublkstor=restore dev $*"
}
take_inventories() { # take_inventories SERVER...
    for _server; do
        # shellcheck disable=SC2016 # the text of the manual
        on "$_server" manual 'ubs-rescue inventory --config /etc/ublkstor/storaged.toml > "$(hostname).json"' \
            ".(hostname)=$work/$_server"
    done
}
rebuild_exits() { # rebuild_exits CODE [OPTION...]
    _wanted=$1
    shift
    manual_exits "$_wanted" 'runuser -u ublkstor -- metad --config /etc/ublkstor/metad.toml --rebuild s1.json s2.json s3.json' \
        "s1.json s2.json s3.json=$work/storaged?.json $*"
}
start_members() { # start_members RECOVERED EMPTY...
    _first=$1
    shift
    on "$_first" manual 'systemctl start metad'
    wait_for 60 "a leader" on "$_first" ubsctl volume ls
    for _member; do
        give_key "$_first" "$_member"
        on "$_member" manual 'systemctl start metad'
        on "$_first" manual 'ubsctl meta add 3 node3:7700 --wait' "3 node3:7700=${_member#metad} $(address_of "$_member")"
    done
}
is_reclaimed() { [ "$(volume_field data attachedOn)" = "$host" ] && health_is data healthy; }
load_keeps_device() { # the host reclaims the volume, and the load notices nothing
    wait_for 180 "the host to reclaim the volume" is_reclaimed
    load_lives "after the reclaim"
}
voters_are() { [ "$(ubsctl meta members | grep -cE ' (leader|follower) +-')" = "$1" ]; }
leftover_is() { ubsctl store leftovers | grep "^$1 .* $2"; }
adopt() { # adopt UUID NAME: for a volume of `import_random` that is newer than the metadata
    if is_secure; then
        wait_for 120 "metad to ask for a confirmation" leftover_is "$1" blocked
        manual 'ubsctl store adopt UUID' "UUID=$1"
    fi
    wait_until_healthy "$1"
    manual 'ubsctl volume rename data data-old' "data data-old=recovered-$1 $2"
    check_content "$2"
}

enable_metadata_backups() {
    use_bucket
    for _member in metad1 metad2 metad3; do
        on $_member manual "sed -i '1i bucket = \"site\"' /etc/ublkstor/metad.toml"
        on $_member manual 'systemctl restart metad'
        wait_for 60 "three voters" voters_are 3
    done
}
newest_image() { ubsctl meta images --bucket site -o name | tail -n 1; }
is_backed_up() { # the bucket has a metadata backup with all changes so far
    _leader=$(ubsctl meta members | awk '$4 == "leader" { print $1 }')
    _lag=$(metric "metad$_leader" ubs_metad_bucket_lag_seconds %f) && [ "$_lag" = 0.000000 ] && [ -n "$(newest_image)" ]
}
