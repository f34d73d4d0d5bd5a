#!/usr/bin/env bash
# Runs a volume with the programs in a directory, outside the checkout. ubsctl, storaged and metad each use a bucket,
# and ubs-rescue reads the volume from the stopped stores.
#   tests/install/volume.sh DIRECTORY
set -euo pipefail
bin=$(realpath "${1:?usage: tests/install/volume.sh DIRECTORY}")
if [ -z "${UBS_S3_RUN:-}" ]; then
    # This starts an S3 server on loopback, and runs this script again with a bucket file in UBS_TEST_BUCKET.
    cd "$(dirname "$0")/../.."
    UBS_S3_RUN="tests/install/volume.sh $bin" exec tests/conform/s3.sh moto
fi

# shellcheck source=tests/lib.sh
. "$(dirname "$0")/../lib.sh"
work=$(mktemp -d "${TMPDIR:-/var/tmp}/ublkstor-installed.XXXXXX")
clean_up() {
    local code=$? daemon
    set +e
    [ $code = 0 ] || tail -n 10 "$work"/cluster/*.log >&2
    for daemon in $(dev status -o name); do dev kill "$daemon"; done > /dev/null 2>&1
    rm -rf "$work"
    exit $code
}
dev() { "$bin/ubsctl" dev "$@" --dir "$work/cluster" --timeout 300; }
ctl() { "$bin/ubsctl" "$@" --config "$work/cluster/ubsctl.toml" --timeout 300; }
trap clean_up EXIT
trap 'exit 130' INT TERM
install -D -m 600 "$UBS_TEST_BUCKET" "$work/buckets/site.toml"
cd "$work"

for program in metad storaged clientd ubsctl ubs-rescue ubs-bench ubs-verify ubs-csi-controller ubs-csi-node ubs-enroll; do
    "$bin/$program" --version
    if grep -qaF 'built without S3 support' "$bin/$program"; then
        fail "$program lacks the S3 client; enable the feature bucket-s3/default in its Cargo.toml"
    fi
done

export UBS_IDENTITY=none
dev up --metads 1 --store-bytes 128MiB
export_metad dev status
mv buckets cluster
touch cluster/ubsctl.toml
sed -i '1i bucket = "site"' cluster/metad1.toml
dev stop metad1
dev up

head -c 8M /dev/urandom > image
ctl volume create data --size 8MiB --wait
uri=$(ctl volume attach data --on dev --via nbd --wait)
qemu-img convert -n -t writeback -f raw -O raw image "$uri"
qemu-img compare -f raw -F raw image "$uri"
ctl volume detach data --wait

ctl backup create data --bucket site
ctl backup restore data --bucket site --to restored --instant
ctl volume export restored --to - | cmp image -
has_metadata_backup() { ctl meta images --bucket site -o name | grep . > /dev/null; }
wait_for 300 "a metadata backup" has_metadata_backup

"$bin/ubs-bench" volume --metad "$UBS_METAD" --volume data --rw read --bs 128k --once
uuid=$(ctl volume show data -o json | python3 -c 'import json, sys; print(json.load(sys.stdin)["id"])')
dev down
"$bin/ubs-rescue" export "$uuid" --to rescued --from cluster/storaged*/store.img
cmp image rescued
