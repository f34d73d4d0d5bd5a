#!/bin/sh
# apply-schedule NAME BUCKET OPTION...: creates a schedule, or changes its options. An empty BUCKET means snapshots.
set -eu
name=$1 bucket=$2
shift 2
if [ -n "$bucket" ] && [ ! -e "/etc/ublkstor/buckets/$bucket.toml" ]; then
    echo "schedule $name needs the bucket file $bucket.toml; add it to the Secret that backups.secretName names" >&2
    exit 1
fi
status=0
shown=$(ubsctl schedule show "$name" -o json) || status=$?
case $status in
    0) ;;
    5)
        if [ -n "$bucket" ]; then exec ubsctl schedule create "$name" --bucket "$bucket" "$@"; fi
        exec ubsctl schedule create "$name" --snapshots "$@"
        ;;
    *) exit "$status" ;;
esac
if [ -n "$bucket" ]; then wanted="\"bucket\": \"$bucket\""; else wanted='"bucket": null'; fi
case $shown in
    *"$wanted"*) exec ubsctl schedule set "$name" "$@" ;;
esac
echo "schedule $name has another destination, which cannot be changed; give the schedule a new name in the values" >&2
exit 1
