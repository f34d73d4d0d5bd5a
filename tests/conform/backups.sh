#!/usr/bin/env bash
# Tests backups with a real cluster on loopback, without ublk. It backs up a volume twice, deletes the data of every
# daemon, restores metad and the volume as docs/operating/metadata-backups.md describes, and compares the data.
# `s3.sh` starts an S3 server, and runs this script with the path of the bucket file in UBS_TEST_BUCKET.
#   tests/conform/backups.sh [PROGRAMS]      [default: target/debug]
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/lib.sh
programs=$(realpath "${1:-${CARGO_TARGET_DIR:-target}/debug}")
: "${UBS_TEST_BUCKET:?run tests/conform/s3.sh}"
work=$(mktemp -d)
ubsctl() { "$programs/ubsctl" --config "$work/ubsctl.toml" "$@"; }
trap 'ubsctl dev down --dir "$work/dev" --wipe > /dev/null 2>&1 || true; rm -rf "$work"' EXIT

refused() { # refused CODE PART VERB...
    local code=0 wanted=$1 part=$2
    shift 2
    ubsctl "$@" > "$work/said" 2>&1 || code=$?
    [ "$code" = "$wanted" ] && grep -qF -- "$part" "$work/said" || fail "$*: exit code $code, $(cat "$work/said")"
}
top_field() { python3 -c 'import json, sys; print(json.load(sys.stdin)[sys.argv[1]])' "$1"; }
digest() { sha256sum < "$1" | cut -d ' ' -f 1; }
load() { # load SEED SIZE
    "$programs/ubs-bench" volume --metad "$UBS_METAD" --volume data --rw randwrite --bs 16k --iodepth 8 --size "$2" \
        --runtime 0.5 --ramp-time 0 --seed "$1" > /dev/null
}
shown() { # the digest of a snapshot, read from the storage servers
    rm -f "$work/stream" "$work/shown"
    ubsctl snapshot export "$1" --to "$work/stream" -o name > /dev/null
    ubsctl snapshot import --from "$work/stream" --to "$work/shown" -o name > /dev/null
    digest "$work/shown"
}
kept() { # the digest of a backup, read from the bucket
    rm -f "$work/kept"
    ubsctl backup export "$1" --bucket b --to "$work/kept" -o name > /dev/null
    digest "$work/kept"
}

# Use a new prefix, because the bucket may have been used before.
mkdir "$work/buckets"
(umask 077 && sed "s|^prefix = \"|&backups-$$/|" "$UBS_TEST_BUCKET" > "$work/buckets/b.toml")
touch "$work/ubsctl.toml"
ubsctl dev up --dir "$work/dev" --programs "$programs" --metads 1 --no-clientd --store-bytes 512MiB > "$work/up"
UBS_METAD=$(sed -n 's/.*UBS_METAD=//p' "$work/up" | head -1)
export UBS_METAD
# Enable metadata backups as the operator would: add the bucket file and the key, and restart metad.
mkdir "$work/dev/buckets"
cp "$work/buckets/b.toml" "$work/dev/buckets/"
sed -i '1i bucket = "b"' "$work/dev/metad1.toml"
ubsctl dev stop metad1 --dir "$work/dev" > /dev/null
ubsctl dev start metad1 --dir "$work/dev" > /dev/null
metrics=$(sed -n 's/^metrics_listen = "\(.*\)"/\1/p' "$work/dev/metad1.toml")
all_is_sent() { curl -fsS "http://$metrics/metrics" | grep -qx 'ubs_metad_bucket_lag_seconds 0\(\.0\)\?'; }
ubsctl volume create data --size 128MiB --wait > /dev/null

refused 5 'no backup of a volume data' backup verify data --bucket b
load 1 96MiB
ubsctl backup create data --bucket b -o json > "$work/first"
one=$(shown data@backup-b-1)
[ "$(kept data)" = "$one" ] || fail 'the first backup differs from its snapshot'

load 2 8MiB
ubsctl backup create data --bucket b -o json > "$work/second"
[ "$(top_field since < "$work/second")" = 1 ] || fail "the second backup is not based on the first: $(cat "$work/second")"
sent=$(top_field sentBytes < "$work/second")
[ "$sent" -lt $((10 << 20)) ] || fail "8 MiB changed, but $sent bytes were sent"
two=$(shown data@backup-b-2)
[ "$one" != "$two" ] || fail 'nothing has changed'
[ "$(kept data@1) $(kept data@2)" = "$one $two" ] || fail 'the backups differ from their snapshots'
[ "$(ubsctl snapshot ls data -o name)" = data@backup-b-2 ] || fail 'the older snapshot was not deleted'
say "two backups; $(top_field sentBytes < "$work/first") and $sent bytes were sent"

# An interrupted backup does not block the next one.
load 3 64MiB
# Run the program directly, not through the function, so that the kill reaches it once the backup has started.
"$programs/ubsctl" --config "$work/ubsctl.toml" backup create data --bucket b > /dev/null 2>&1 &
while [ "$(ubsctl snapshot ls data -o name)" = data@backup-b-2 ]; do sleep 0.05; done
kill -9 $!
wait $! 2> /dev/null || true
ubsctl backup create data --bucket b -o json > "$work/third"
three=$(kept data)
ubsctl backup verify data --bucket b > /dev/null
[ "$(ubsctl backup show data --bucket b -o json | top_field point)" = "$(top_field point < "$work/third")" ] ||
    fail 'the newest backup is not the one that was made last'

refused 3 'add --yes' backup delete data@1 --bucket b
refused 2 'does not name a backup' backup delete data@mon --bucket b
refused 2 'keep' backup prune data --bucket b --keep 0
refused 1 'volume data already exists' backup restore data --bucket b
refused 2 'elsewhere' backup ls --bucket elsewhere
refused 3 'is not empty' backup export data --bucket b --to "$work/third"
ubsctl snapshot view "$(ubsctl snapshot ls data -o name)" shown > /dev/null
refused 3 'is a view of' backup create shown --bucket b
ubsctl volume delete shown --yes --now --wait > /dev/null
ubsctl volume create plain --size 64MiB --replicas 1 --stride 1 --open-access --wait > /dev/null
refused 3 'open to standard NVMe hosts' backup create plain --bucket b
ubsctl volume delete plain --yes --now --wait > /dev/null
ubsctl backup prune data --bucket b --keep 2 > /dev/null
[ "$(ubsctl backup ls data --bucket b -o name | wc -l)" = 2 ] || fail 'expected two remaining backups'

# A killed restore leaves a volume and a host. Remove them as docs/operating/restore.md describes.
"$programs/ubsctl" --config "$work/ubsctl.toml" backup restore data --bucket b --to killed > /dev/null 2>&1 &
begun() { ubsctl volume show restoring-killed -o json | grep -q '"attachedOn": "restore-'; }
wait_for 60 'the restore to write' begun
kill -9 $!
wait $! 2> /dev/null || true
ubsctl volume force-detach restoring-killed --yes > /dev/null && ubsctl volume delete restoring-killed --yes > /dev/null
ubsctl host rm $(ubsctl host ls -o name | grep ^restore-) > /dev/null
if ubsctl volume ls -o name | grep killed || ubsctl host ls -o name | grep ^restore-; then fail 'the volume or host of the killed restore remains'; fi

# Delete every daemon's directory. Volumes with clones must still be deletable afterwards.
ubsctl snapshot create data@cloned > /dev/null
ubsctl snapshot clone data@cloned data-cloned --wait > /dev/null
cluster=$(ubsctl backup show data --bucket b -o json | top_field cluster)
old=$(ubsctl backup show data --bucket b -o json | top_field volumeId)
wait_for 60 'an up-to-date metadata backup' all_is_sent
for daemon in metad1 storaged1 storaged2 storaged3; do
    ubsctl dev stop $daemon --dir "$work/dev" > /dev/null
    rm -r "$work/dev/$daemon"
done
restore_metad() { "$programs/metad" --config "$work/dev/metad1.toml" --restore dev "$@" > "$work/said" 2>&1; }
value() { sed -n "s/^$1 = \"\(.*\)\"/\1/p" "$work/buckets/b.toml"; }
request() { # some versions of curl do not add x-amz-content-sha256
    curl -fsS --aws-sigv4 "aws:amz:$(value region):s3" --user "$(value access_key_id):$(value secret_access_key)" \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$@"
}
# Make the newest metadata backup a truncated one.
image=$(ubsctl meta images --bucket b -o name | sort | tail -n 1)
images=$(value endpoint)/$(value bucket)/$(value prefix)/$cluster/meta
request "$images/$image" -o "$work/image"
truncate -s 1000 "$work/image"
request -X PUT --data-binary "@$work/image" "$images/${image%%/*}/00000000099999999999-${image#*-}"
if restore_metad; then fail 'metad was restored from a truncated metadata backup'; fi
grep -q "cannot be used: .* the next older one .* --image $image" "$work/said" || fail "metad: $(cat "$work/said")"
restore_metad --image "$image" || fail "metad: $(cat "$work/said")"
ubsctl dev start metad1 --dir "$work/dev" > /dev/null
ubsctl volume delete $(ubsctl volume ls -o name) --with-snapshots --now --yes > /dev/null
ubsctl store rm $(ubsctl store ls -o name) > /dev/null
ubsctl server rm $(ubsctl server ls -o name) > /dev/null
for n in 1 2 3; do ubsctl dev start storaged$n --dir "$work/dev" > /dev/null; done
three_stores() { [ "$(ubsctl store ls -o name | wc -l)" = 3 ]; }
wait_for 60 'three new stores' three_stores
ubsctl backup restore data --bucket b > /dev/null
ubsctl snapshot create data@now > /dev/null
[ "$(shown data@now)" = "$three" ] || fail 'the restored volume has different data'
# The backups belong to an earlier volume of the same name.
refused 5 "$old" backup prune data --bucket b --keep 1
refused 5 "$old" backup delete data@2 --bucket b --yes
ubsctl backup restore "$old@2" --bucket b --to older > /dev/null
ubsctl snapshot create older@now > /dev/null
[ "$(shown older@now)" = "$two" ] || fail 'the older restored volume has different data'
ubsctl backup create older --bucket b --keep 1 > /dev/null
ubsctl backup create older --bucket b --keep 1 -o json > "$work/fourth"
[ "$(top_field deleted < "$work/fourth")" = "['older@1']" ] || fail "the first backup was not deleted: $(cat "$work/fourth")"
[ "$(kept older)" = "$two" ] || fail 'the retained backup lacks data that it shared with the deleted one'

# The scheduler makes each backup that is due exactly once.
ubsctl backup schedule older --bucket b --every 1h --keep 1 > /dev/null
refused 2 'use 60 s or more' backup schedule older --bucket b --every 5s
last() { # the number of a volume's last backup, as recorded in metad
    ubsctl backup schedule -o json | python3 -c 'import json, sys
print(next(i["lastPoint"] for i in json.load(sys.stdin)["items"] if i["volume"] == sys.argv[1]))' "$1"
}
before=$(last older)
ubsctl backup run --once > /dev/null
[ "$(last older)" = "$before" ] || fail 'a backup was made that was not due'
ubsctl backup schedule data --bucket b --every 1h > /dev/null
ubsctl backup run --once > /dev/null
ubsctl backup run --once > /dev/null
[ "$(last data)" = 1 ] || fail "one backup of data was due: $(ubsctl backup schedule)"

# A snapshot can be exported during an instant restore, even if every storage server crashes meanwhile.
rm "$work/dev/buckets/b.toml"
refused 1 'buckets/b.toml' backup restore "$old@2" --bucket b --to again --instant
cp "$work/buckets/b.toml" "$work/dev/buckets/"
for n in 1 2 3; do
    ubsctl dev kill storaged$n --dir "$work/dev" > /dev/null
    ubsctl dev start storaged$n --dir "$work/dev" > /dev/null
done
ubsctl snapshot create again@now > /dev/null
[ "$(shown again@now)" = "$two" ] || fail 'the data differs during the instant restore'
has_all() { ubsctl volume show again -o json | grep -q '"restoresFrom": null'; }
wait_for 60 'the end of the instant restore' has_all
[ "$(shown again@now)" = "$two" ] || fail 'the data differs after the instant restore'
[ "$(ubsctl snapshot ls again -o name)" = again@now ] || fail 'the snapshot that the restore used was not deleted'

# An encrypted backup cannot be read without the key.
(umask 077 && head -c 32 /dev/urandom > "$work/key" && { cat "$work/buckets/b.toml" && echo "key_file = \"$work/key\""; } > "$work/buckets/k.toml")
ubsctl backup create older --bucket k > /dev/null
refused 5 'names no key' backup verify older --bucket b
rm "$work/kept" && ubsctl backup export older --bucket k --to "$work/kept" > /dev/null
[ "$(digest "$work/kept")" = "$two" ] || fail 'the encrypted backup has different data'

# Another volume of the same name has its own backups.
ubsctl backup create data --bucket b > /dev/null
refused 2 'several volumes that were named data' backup show data --bucket b
ubsctl backup show "$(ubsctl backup ls data --bucket b -o name | tail -1)" --bucket b > /dev/null

# Many containers forbid io_uring. ubsctl then uses the poll driver.
tests/demo/deny_io_uring.py "$programs/ubsctl" --config "$work/ubsctl.toml" backup restore older --bucket k --to polled \
    > "$work/said" 2>&1 || fail "the restore without io_uring failed: $(cat "$work/said")"
ubsctl snapshot create polled@now > /dev/null
[ "$(shown polled@now)" = "$two" ] || fail 'the data differs after a restore without io_uring'
if ubsctl volume ls -o name | grep '^restoring-'; then fail "a partly restored volume remains: $(cat "$work/said")"; fi
if ubsctl host ls -o name | grep '^restore-'; then fail 'the host of the restore remains'; fi
say 'a volume was restored intact after every daemon lost its data'
