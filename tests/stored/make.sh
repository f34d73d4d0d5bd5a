#!/usr/bin/env bash
# Records the data that the programs of this tree store, as the test data of a release: tests/stored/make.sh VERSION
# Run it on the release commit. The tests of all later releases open this data (docs/internals/formats.md).
# It needs the Debian packages faketime and qemu-utils, and waits six minutes for a flatten to record a lost block.
set -euo pipefail
cd "$(dirname "$0")/../.."
version=${1:?usage: tests/stored/make.sh VERSION}
into=$PWD/tests/stored/$version
if [ -e "$into" ]; then
    echo "$into already exists; the stored data of a release must not change" >&2
    exit 3
fi
if [ -r /sys/class/dmi/id/product_uuid ]; then
    echo "the daemons would bind the stored data to this machine; run this script as an unprivileged user" >&2
    exit 3
fi
cargo=${CARGO:-cargo}
"$cargo" build --workspace --bins
UBS_STORED_INTO=$into "$cargo" test -p store -p storaged -p clientd-front-ends -p daemon stored_data -- --ignored
ls -l "$into"
