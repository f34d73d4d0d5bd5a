#!/usr/bin/env bash
# Performs the everyday tasks on a secure cluster of three machines of machines.sh, without editing a file: backups to
# MinIO, new and replaced disks, a rotation of all secrets, and two kinds of recovery from the loss of every machine.
# A fourth machine is a plain host, and later a server that is no member of metad.
# PROGRAMS: the directory of the programs [default: target/debug].
# SECOND_DAY_STRIDE: kill a command at every Nth write to the network or to a disk [default: 3].
# Exit code 77: the user is not root, or MinIO cannot be installed.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/lib.sh
. tests/conform/install-servers.sh
. tests/deploy/machines.sh
from_conda minio-server minio
enter_namespaces "$@"
create_machines 4

stride_max=${SECOND_DAY_STRIDE:-3}
endpoint=192.0.2.100:9000
recovery_file=$HOME/ublkstor-recovery.toml
# The operator's copies, which survive the loss of the machines.
safe=$work/safe
mkdir "$safe"

run() { expect "$1" "$2" 0 "${3:-}"; } # run MACHINE COMMAND [TEXT]
changes() { run "$1" "$2 -o json" '"changed": true'; }
changes_nothing() { run "$1" "$2 -o json" '"changed": false'; }
lacks() { ! grep -F -- "$1" "$work/said" || fail "the last command must not print '$1': $(cat "$work/said")"; }

# ---- MinIO -------------------------------------------------------------------------------------

is_minio_ready() { s3 -f -T "$work/ca.pem" "https://$endpoint/safe/probe" || { s3 -X PUT "https://$endpoint/safe" && false; }; }
s3() { curl -sS -m 60 --noproxy '*' --cacert "$work/minio/certs/public.crt" --aws-sigv4 aws:amz:us-east-1:s3 -K "$work/minio/curl" "$@"; }
start_minio() { # start_minio ACCESS_KEY: accepts only this key, whose secret is the new file $work/ACCESS_KEY
    [ -z "${minio:-}" ] || { kill "$minio" && wait "$minio"; } || true
    openssl rand -hex 16 | tee -a "$work/secrets" > "$work/$1"
    echo "user = \"$1:$(cat "$work/$1")\"" > "$work/minio/curl"
    MINIO_ROOT_USER=$1 MINIO_ROOT_PASSWORD=$(cat "$work/$1") MINIO_CI_CD=1 MINIO_UPDATE=off MINIO_CALLHOME_ENABLE=off \
        MINIO_BROWSER=off "$servers/conda/bin/minio" server --quiet --certs-dir "$work/minio/certs" --address $endpoint \
        "$work/minio/data" >> "$work/minio/log" 2>&1 &
    minio=$!
    wait_for 120 MinIO is_minio_ready
}
mkdir -p "$work/minio/certs"
ip link set lo up
ip address add "${endpoint%:*}/24" dev cluster
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=minio \
    -addext "subjectAltName = IP:${endpoint%:*}" -addext 'basicConstraints = critical, CA:false' \
    -keyout "$work/minio/certs/private.key" -out "$work/minio/certs/public.crt" 2> /dev/null
cp "$work/minio/certs/public.crt" "$work/ca.pem"
start_minio first-key

# ---- the cluster -------------------------------------------------------------------------------

install_cluster() { # install_cluster OPTIONS_OF_INIT TEXT
    local n tokens
    run 1 "ubsctl init --members node1,node2,node3 --store /dev/sdb $1" "$2"
    mapfile -t tokens < <(grep -o 'ubs1[^ ]*' "$work/said")
    for n in 2 3; do run $n "ubsctl join ${tokens[n - 2]} --store /dev/sdb"; done
    has_three_voters || fail "metad does not have three voters"
}
lose_all_machines() {
    local n
    check_secrets
    for n in 1 2 3 4; do stop_daemons $n; done
    for n in 1 2 3 4; do reinstall $n && erase_disk $n; done
    rm -f "$recovery_file"
}
new_disk() { on "$1" "rm -f /dev/$2 && truncate -s 256M /dev/$2"; } # new_disk MACHINE NAME
store_of() { on 1 'ubsctl store ls' | grep -w "node$1" | cut -d ' ' -f 1; } # store_of MACHINE: the ID of its only store
is_erased() { cmp -s -n 1M "$work/node$1/dev/$2" /dev/zero; } # is_erased MACHINE DISK
has_stores() { # has_stores COUNT: metad has so many stores, and all are online
    on 1 'ubsctl store ls' | tee "$work/stores"
    [ "$(grep -c ^store- "$work/stores")" = "$1" ] && [ "$(grep -cw online "$work/stores")" = "$1" ]
}
check_stores() { has_stores "$1" > /dev/null || fail "expected $1 stores, all online: $(cat "$work/stores")"; }
restart_storaged() {
    on "$1" 'systemctl stop storaged'
    wait_for 120 "storaged to exit" on "$1" '! ss -Hltn sport = 4420 | grep .'
    on "$1" 'systemctl enable storaged'
    # Only the new process can answer, and only for the stores that it has opened.
    wait_for 120 "storaged to open its stores" on "$1" 'ubsctl store scrub'
}
check_data() { # check_data VOLUME
    rm -f "$work/read"
    run 2 "ubsctl volume export $1 --to $work/read"
    cmp "$safe/written" "$work/read" || fail "volume $1 has other data than was written"
}
write_data() {
    head -c 16M /dev/urandom > "$safe/written"
    run 1 'ubsctl volume attach data --on node1 --wait'
    run 1 "qemu-img convert -n -f raw -O raw $safe/written '$(on 1 'ubsctl volume show data' | grep -om 1 'nbd+unix://[^ ]*')'"
    run 1 'ubsctl volume detach data --wait'
}
has_backup() { on 2 'ubsctl backup ls data -o name' | grep -x "data@$1"; }
doctor_says() { # doctor_says TEXT
    on 1 'ubsctl doctor --cluster-only' > "$work/said" 2>&1 || true
    grep -q 'members answer' "$work/said" || fail "the doctor has not examined the cluster: $(cat "$work/said")"
    cat "$work/said" >> "$work/transcript"
    grep -qF -- "$1" "$work/said"
}
outdated='no recovery file has the current cluster key'

# refuses MACHINE DISK COMMAND EXIT_CODE TEXT: the command leaves the disk as it is
refuses() {
    local before
    before=$(on "$1" "cksum < /dev/$2")
    expect "$1" "$3" "$4" "$5"
    same "/dev/$2 after \`$3\`" "$before" "$(on "$1" "cksum < /dev/$2")"
}

# ---- secrets -----------------------------------------------------------------------------------

# Adds the cluster key and the backup keys of the recovery file to the secrets that must not appear anywhere.
note_secrets() {
    local keys
    keys=$(grep -E '^(cluster_key|key) = ' "$recovery_file" | grep -oE '[A-Za-z0-9_+/-]{32,}')
    [ "$(wc -l <<< "$keys")" -ge 2 ] || fail "the recovery file lacks the cluster key or a backup key"
    echo "$keys" >> "$work/secrets"
}
check_secrets() {
    cat /proc/[0-9]*/cmdline > "$work/arguments" 2> /dev/null || true
    ! grep -rlaFf "$work/secrets" --exclude=cluster.key "$work"/{transcript,arguments,minio/data/safe} "$work"/node?/{lib,etc,run} ||
        fail "the files above contain a secret"
}

# ---- interruptions -----------------------------------------------------------------------------

# interrupt MACHINE COMMAND: runs ubsctl, and kills it at the system call that `at_every_step` has chosen.
interrupt() {
    local code=0
    on "$1" "strace -f -b execve -o /dev/null -e trace=$kill_call -e inject=$kill_call:signal=KILL:when=$kill_number $2" \
        >> "$work/transcript" 2>&1 || code=$?
    case $code in
        0) ;;
        137) was_killed=true ;;
        *) fail "node$1: $2: exit code $code instead of a kill at $kill_call $kill_number: $(tail -n 5 "$work/transcript")" ;;
    esac
}
# at_every_step FUNCTION SYSTEM_CALL...: runs the function once for each of these calls that its commands make.
at_every_step() {
    local stride kills=0
    for kill_call in "${@:2}"; do
        case $kill_call in writev | pwrite64) stride=$stride_max ;; sendto | unlinkat | wait4) stride=$((stride_max / 4 + 1)) ;; *) stride=1 ;; esac
        for ((kill_number = 1; ; kill_number += stride)); do
            [ $kill_number -le 1000 ] || fail "$1 makes more than 1000 calls of $kill_call"
            was_killed=false
            echo "$1: kill at $kill_call $kill_number" >> "$work/transcript"
            "$1"
            $was_killed || break
            kills=$((kills + 1))
        done
    done
    [ $kills -ge 3 ] || fail "$1 was killed at only $kills points"
    echo "$1: killed at $kills points"
}

say "three machines, a host and a volume"
for n in 1 2 3 4; do on $n 'apt install'; done
install_cluster '' 'ubsctl bucket add'
run 4 "ubsctl join $(on 1 'ubsctl token client')"
run 1 'ubsctl volume create data --size 16MiB --wait'
write_data

say "a bucket that cannot be used is refused"
add_bucket="ubsctl bucket add site --endpoint https://$endpoint --bucket safe --ca-file $work/ca.pem --access-key-id first-key"
expect 1 "echo wrong | $add_bucket" 1 'cannot be used'
expect 1 "$add_bucket < /dev/null" 2 'standard input'
expect 1 "${add_bucket/--bucket safe/--bucket typo} < $work/first-key" 1 typo
same "the buckets" '' "$(on 1 'ubsctl bucket ls -o name')"
[ ! -e "$recovery_file" ] || fail "a refused command wrote a recovery file"

say "nightly backups in three commands"
run 1 "$add_bucket < $work/first-key" "$recovery_file"
run 1 'ubsctl schedule create nightly --all-volumes --at 02:30 --keep-daily 7'
run 1 'ubsctl schedule run nightly'
has_backup 1 > /dev/null || fail "the schedule made no backup"
same "the mode of the recovery file" 600 "$(stat -c %a "$recovery_file")"
note_secrets
cp -p "$recovery_file" "$safe/outdated.toml"
changes_nothing 1 "$add_bucket < $work/first-key"
cmp "$recovery_file" "$safe/outdated.toml"
! doctor_says "$outdated" || fail "the doctor calls a new recovery file outdated"
wait_for 120 "a metadata backup" on 3 'ubsctl meta images -o name | grep .'

say "the members run a schedule by themselves"
run 1 'ubsctl schedule create often --volume data --every 1d --keep 5'
wait_for 120 "the scheduled backup" has_backup 2

say "a host cannot read the secrets, and no listing shows them"
for listing in 'bucket ls' 'bucket show site' 'schedule show nightly' 'backup ls' 'meta images' events status security; do
    for format in table json; do run 2 "ubsctl $listing -o $format"; done
done
run 4 'ubsctl volume ls' data
for command in 'backup ls' 'backup ls --bucket site' 'bucket recovery-file'; do expect 4 "ubsctl $command" 1 'on a member'; done
for command in 'backup ls --bucket site' 'bucket set site --region other'; do
    expect 4 "ubsctl --identity /var/lib/ublkstor/clientd/identity.pem $command" 1 'may not'
done
expect 2 'ubsctl --identity /var/lib/ublkstor/storaged/identity.pem backup ls --bucket site' 2 'no such bucket'
check_secrets

say "bucket add is killed and repeated"
add_and_remove_bucket() {
    local command="${add_bucket/add site/add spare} --prefix spare --recovery-file $work/spare.toml < $work/first-key"
    interrupt 1 "$command"
    run 1 "$command"
    changes_nothing 1 "$command"
    ! doctor_says "$outdated" || fail "the repeated command left an outdated recovery file"
    run 3 "ubsctl backup ls --bucket spare --recovery-file $work/spare.toml"
    run 1 'ubsctl bucket rm spare --yes'
    rm "$work/spare.toml"
}
at_every_step add_and_remove_bucket writev fsync rename
run 1 'ubsctl bucket recovery-file'

say "a wrong device is refused"
new_disk 1 sdx
on 1 'mkfs.ext4 -q /dev/sdx'
own=$(store_of 1)
refuses 1 sdx 'ubsctl store add /dev/sdx' 3 ext
refuses 1 sdx "ubsctl store replace $own /dev/sdx --yes" 3 ext
refuses 1 sdx 'ubsctl store wipe /dev/sdx --yes --force' 3 ext
on 1 'rm /dev/sdx'
expect 1 'ubsctl store add /dev/sdx' 5 /dev/sdx
on 1 'test ! -e /dev/sdx' || fail "a refused command created a file"
new_disk 1 sdx
refuses 1 sdx "ubsctl store replace $(store_of 2) /dev/sdx --yes" 3 node2
cp --sparse=always "$work/node2/dev/sdb" "$work/node1/dev/sdx"
refuses 1 sdx 'ubsctl store add /dev/sdx --wipe' 3 'serves from another path'
for flags in '' --yes '--yes --force'; do expect 1 "ubsctl store wipe /dev/sdb $flags" 3 data; done
expect 1 'ubsctl reset --yes --force' 3 data
check_stores 3
has_health 1 healthy > /dev/null || fail "a refused command has degraded the volume"

say "a new disk in one command"
new_disk 1 sdc
run 1 'ubsctl store add /dev/sdc' 'is online'
check_stores 4
changes_nothing 1 'ubsctl store add /dev/sdc'
restart_storaged 1
wait_for 120 "four stores" has_stores 4

say "a wiped disk in one command"
expect 1 'ubsctl store wipe /dev/sdc' 3 --yes
changes 1 'ubsctl store wipe /dev/sdc --yes'
changes_nothing 1 'ubsctl store wipe /dev/sdc --yes'
check_stores 3

say "a working disk is replaced in one command"
wait_for 120 "a healthy volume" has_health 1 healthy
new_disk 2 sdc
old=$(store_of 2)
run 2 "ubsctl store replace $old /dev/sdc" 'is removed'
check_stores 3
[ "$(store_of 2)" != "$old" ] || fail "metad still has the replaced store"
has_health 1 healthy > /dev/null || fail "the replacement has degraded the volume"
changes_nothing 2 "ubsctl store replace $old /dev/sdc"
run 2 'ubsctl store wipe /dev/sdb --yes'
restart_storaged 2
wait_for 120 "a healthy volume" has_health 1 healthy
check_data data

say "a scrub finds and repairs corrupt blocks"
run 2 'ubsctl store scrub --wait -o json' '"corruptBlocksFound": 0'
expect 1 "ubsctl store scrub $(store_of 2)" 2 node2
offset=$(python3 -c 'import sys; print(open(sys.argv[1], "rb").read().index(open(sys.argv[2], "rb").read(4096)))' \
    "$work/node2/dev/sdc" "$safe/written")
dd if=/dev/urandom of="$work/node2/dev/sdc" bs=4096 seek=$((offset / 4096)) count=1 conv=notrunc,fsync status=none
run 2 'ubsctl store scrub --wait -o json' '"corruptBlocksFound": 1'
run 2 'ubsctl store scrub --wait -o json' '"corruptBlocksFound": 0'

say "a dead disk is replaced in one command"
old=$(store_of 3)
on 3 'systemctl stop storaged && rm /dev/sdb'
wait_for 120 "storaged to exit" on 3 '! ss -Hltn sport = 4420 | grep .'
on 3 'systemctl enable storaged'
wait_for 120 "the store to be out of service" on 1 "ubsctl store show $old | grep -wE 'offline|faulted'"
new_disk 3 sdc
run 3 "ubsctl store replace $old /dev/sdc" resilvered
changes_nothing 3 "ubsctl store replace $old /dev/sdc"
wait_for 120 "the resilver" on 1 "ubsctl volume show data -o json | grep '\"replicasAvailable\": 3'"
wait_for 120 "a healthy volume" has_health 1 healthy

say "store replace is killed and repeated"
disks=(sdc sdb)
replace_disk() {
    local command
    command="ubsctl store replace $(store_of 2) /dev/${disks[1]}"
    new_disk 2 "${disks[1]}"
    interrupt 2 "$command"
    run 2 "$command"
    check_stores 3
    has_health 1 healthy > /dev/null || fail "the replacement has degraded the volume"
    disks=("${disks[1]}" "${disks[0]}")
}
at_every_step replace_disk writev sendto fsync
run 2 'ubsctl store scrub --wait -o json' '"corruptBlocksFound": 0'
check_data data

say "store add and wipe are killed and repeated on a server that is no member"
run 4 "ubsctl join $(on 1 'ubsctl token storage') --store /dev/sdb"
new_disk 4 sdc
add_and_wipe_disk() {
    interrupt 4 'ubsctl store add /dev/sdc'
    run 4 'ubsctl store add /dev/sdc' 'is online'
    check_stores 5
    interrupt 4 'ubsctl store wipe /dev/sdc --yes'
    run 4 'ubsctl store wipe /dev/sdc --yes'
    check_stores 4
    is_erased 4 sdc || fail "the wiped disk still holds a store"
}
at_every_step add_and_wipe_disk writev sendto pwrite64 fsync
run 4 "ubsctl store replace $(store_of 4) /dev/sdc" 'is removed'
run 4 'ubsctl store wipe /dev/sdb --yes'
run 4 "ubsctl store replace $(store_of 4) /dev/sdb" 'is removed'

say "reset is killed and repeated"
check_is_reset() {
    on "$1" '! ss -Hltn | grep . && ! ls /etc/systemd | grep . && ! find /var/lib/ublkstor -type f | grep .' ||
        fail "node$1 still has the daemons, units or files above"
    is_erased "$1" sdb || fail "node$1 still has a store"
}
on 4 'mkdir -p /var/lib/ublkstor/api && touch /var/lib/ublkstor/api/identity.pem'
expect 4 'ubsctl reset' 3 --yes
interrupt_reset() {
    interrupt 4 'ubsctl reset --yes'
    run 4 'ubsctl reset --yes' 'belongs to no cluster'
    check_is_reset 4
}
reset_and_join() {
    interrupt_reset
    check_stores 3
    run 4 "ubsctl join $(on 1 'ubsctl token storage,client --for node4') --store /dev/sdb"
}
at_every_step reset_and_join writev sendto rename
changes 4 'ubsctl reset --yes'
grep -qF 'ubsctl server rm node4' "$work/transcript" || fail "reset does not name the commands for an administrator"
for noun in server host; do wait_for 120 "the removal of the $noun" on 1 "ubsctl $noun rm node4"; done
init_and_reset() {
    run 4 'ubsctl init --members 192.0.2.4 --store /dev/sdb'
    interrupt_reset
}
at_every_step init_and_reset writev wait4 fsync unlinkat rename
changes_nothing 4 'ubsctl reset --yes'

say "the cluster key is rotated"
run 1 'ubsctl security rekey'
wait_for 120 "the end of the rotation" on 1 'ubsctl security rekey --finish'
doctor_says "$outdated" || fail "the doctor accepts a recovery file with the old cluster key"
run 2 'ubsctl bucket recovery-file' "$recovery_file"
! doctor_says "$outdated" || fail "the doctor calls the renewed recovery file outdated"
note_secrets

say "an administrator replaces the credentials"
run 4 "ubsctl join $(on 1 'ubsctl token admin --for alice')"
start_minio second-key
expect 4 "ubsctl bucket set site --access-key-id second-key < $work/first-key" 1 'cannot be used'
run 4 "ubsctl bucket set site --access-key-id second-key < $work/second-key" outdated
rm -r "${HOME:?}/.config"
doctor_says "$outdated" || fail "the doctor accepts a recovery file with the old credentials"
changes 3 'ubsctl bucket recovery-file'
changes_nothing 3 'ubsctl bucket recovery-file'
! doctor_says "$outdated" || fail "the doctor calls the renewed recovery file outdated"
cp -p "$recovery_file" "$safe/renewed.toml"

say "the schedulers and metad use the new secrets without a restart"
cp "$safe/written" "$safe/written-first"
write_data
run 1 'ubsctl schedule create last --volume data --every 1d --keep 5'
wait_for 120 "the scheduled backup" has_backup 3
# The restored metad must list this volume.
run 1 'ubsctl volume create marker --size 16MiB --wait'
has_uploaded_metadata() {
    local n
    for n in 1 2 3; do
        curl -fsS -m 60 --noproxy '*' "192.0.2.$n:9701/metrics" | grep -xE 'ubs_metad_bucket_lag_seconds 0(\.0)?' || return
    done
}
wait_for 120 "the metadata backup" has_uploaded_metadata

check_restores() {
    run 3 'ubsctl backup restore data@1 --to first --instant'
    rm -f "$work/read"
    run 3 "ubsctl volume export first --to $work/read"
    cmp "$safe/written-first" "$work/read" || fail "the backup from before the rotation has other data"
    # The servers have read the bucket, and delete its secrets when they no longer need them.
    run 3 'ubsctl volume delete first --now --yes --wait'
    wait_for 120 "the servers to delete the secrets" eval "! grep -rlFf '$work/secrets' '$work'/node?/lib/ublkstor/storaged"
    run 2 'ubsctl backup restore data'
    check_data data
}

say "all machines are lost, and init restores the cluster"
lose_all_machines
rm "$work/ca.pem" "$work"/*-key
expect 1 "ubsctl init --members node1,node2,node3 --store /dev/sdb --recovery-file $safe/outdated.toml" 1 'cannot restore'
install_cluster "--recovery-file $safe/renewed.toml" 'restored the cluster'
run 1 'ubsctl volume ls' marker
run 1 'ubsctl schedule ls' nightly
run 1 'ubsctl volume delete data marker --with-snapshots --now --yes'
mapfile -t lost < <(on 1 'ubsctl store ls' | grep ^store- | grep -vw online | cut -d ' ' -f 1)
run 1 "ubsctl store rm ${lost[*]}"
check_stores 3
check_restores

say "all machines are lost, and a new cluster takes over the backups"
lose_all_machines
install_cluster '' 'created the cluster'
expect 1 "ubsctl bucket add site --from $safe/renewed.toml --no-encryption" 3 key
run 1 "ubsctl backup new-key $safe/wrong.key"
expect 1 "ubsctl bucket add site --from $safe/renewed.toml --key-file $safe/wrong.key" 3 'reads none of the backups'
run 1 "ubsctl bucket add site --from $safe/renewed.toml" "$recovery_file"
note_secrets
check_restores
check_secrets

say "the cluster is taken apart"
expect 3 'ubsctl reset --yes' 3 data
run 1 'ubsctl volume delete data --with-snapshots --now --yes --wait'
run 3 'ubsctl reset --yes'
run 2 'ubsctl reset --yes'
expect 1 'ubsctl --timeout 3s reset --yes' 3 --force
expect 1 'ubsctl --timeout 3s store wipe /dev/sdb --yes' 3 --force
run 1 'ubsctl --timeout 3s reset --yes --force'
for n in 1 2 3; do check_is_reset $n; done
install_cluster '' 'created the cluster'
check_stores 3
say "second-day: passed"
