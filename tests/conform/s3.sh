#!/usr/bin/env bash
# Tests the bucket layer, a restore of metad, and volume backups against third-party S3 servers on loopback.
#   tests/conform/s3.sh [moto] [s3s] [garage] [minio] [seaweedfs] [tls]      [default: moto]
# tls is moto with a self-signed certificate. Servers are installed into UBS_S3_SERVERS [default: ~/.cache/ublkstor/s3].
# micromamba installs minio and seaweedfs from conda-forge.
# UBS_S3_RUN: a command to run with --bucket FILE instead of the tests. It gets the server's pid in UBS_TEST_SERVER_PID.
# Exit code 77: a server cannot be installed here.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/lib.sh
. tests/conform/install-servers.sh
cargo=${CARGO:-cargo}
work=$(mktemp -d)
server=
end() {
    [ -z "$server" ] || { kill "$server" && wait "$server"; } 2> /dev/null || true
    server=
}
trap 'end; rm -rf "$work"' EXIT

# The servers and tools must not find other credentials, or ask a metadata service for any.
for name in $(compgen -e | grep '^AWS_' || true); do unset "$name"; done
export AWS_EC2_METADATA_DISABLED=true

# A server that is starting can take long to refuse one request.
wait_clock=pauses
show_logs() { cat "$work/log"; }
free_port() { python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'; }
is_listening() {
    (exec 3<> "/dev/tcp/127.0.0.1/$1") && return
    is_running "$server" || fail "the S3 server ended during its start"
    return 1
}
answers() { wait_for 60 "the S3 server" is_listening "$1"; } # answers PORT
bucket_file() { # bucket_file ENDPOINT KEY SECRET
    mkdir -p "$work/buckets"
    (umask 077 && printf '%s\n' "endpoint = \"$1\"" 'region = "garage"' 'bucket = "ublkstor"' 'prefix = "test"' \
        "access_key_id = \"$2\"" "secret_access_key = \"$3\"" > "$work/buckets/test.toml")
    export UBS_TEST_BUCKET=$work/buckets/test.toml
}

install_moto() {
    [ -e "$servers/moto/moto/server.py" ] && return
    python3 -m pip --version > /dev/null 2>&1 || skipped 'python3 has no pip; install python3-pip'
    python3 -m pip install -q --target "$servers/moto.new" 'moto[s3,server]>=5.2.5' || skipped 'cannot install moto from PyPI'
    mv "$servers/moto.new" "$servers/moto"
}
moto() { # moto [OPTIONS]
    install_moto
    port=$(free_port)
    PYTHONPATH=$servers/moto python3 -m moto.server -H 127.0.0.1 -p "$port" "$@" > "$work/log" 2>&1 &
    server=$!
    answers "$port"
}
begin_moto() {
    moto
    curl -fsS -X PUT "http://127.0.0.1:$port/ublkstor" > /dev/null
    bucket_file "http://127.0.0.1:$port" testing testing
}

begin_tls() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=localhost -addext \
        'subjectAltName = IP:127.0.0.1' -addext 'basicConstraints = critical, CA:false' \
        -keyout "$work/key.pem" -out "$work/cert.pem" 2> /dev/null
    moto -c "$work/cert.pem" -k "$work/key.pem"
    curl -fsS --cacert "$work/cert.pem" -X PUT "https://127.0.0.1:$port/ublkstor" > /dev/null
    bucket_file "https://127.0.0.1:$port" testing testing
    echo "ca_file = \"$work/cert.pem\"" >> "$UBS_TEST_BUCKET"
    export CURL_CA_BUNDLE=$work/cert.pem
}

begin_s3s() {
    # cargo does nothing if this version is installed, and replaces any other.
    "$cargo" install -q --root "$servers" --target-dir "$servers/build" --locked \
        --features binary s3s-fs@0.17.0 || skipped 'cannot install s3s-fs from crates.io'
    port=$(free_port)
    rm -rf "$work/s3s" && mkdir -p "$work/s3s/ublkstor"
    "$servers/bin/s3s-fs" --host 127.0.0.1 --port "$port" --access-key test --secret-key testtest "$work/s3s" > "$work/log" 2>&1 &
    server=$!
    answers "$port"
    bucket_file "http://127.0.0.1:$port" test testtest
    export UBS_TEST_KEYS_COUNT=1
}

begin_garage() {
    [ -x "$servers/bin/garage" ] || CARGO_PROFILE_RELEASE_OPT_LEVEL=1 CARGO_PROFILE_RELEASE_LTO=off "$cargo" install -q \
        --root "$servers" --target-dir "$servers/build" --locked garage@2.5.0 || skipped 'cannot install garage from crates.io'
    port=$(free_port)
    local key=GK0123456789abcdef01234567 secret garage=("$servers/bin/garage" -c "$work/garage.toml")
    secret=$(printf '%064d' 7)
    cat > "$work/garage.toml" << END
metadata_dir = "$work/garage/meta"
data_dir = "$work/garage/data"
db_engine = "sqlite"
replication_factor = 1
rpc_bind_addr = "127.0.0.1:$(free_port)"
rpc_secret = "$secret"
[s3_api]
s3_region = "garage"
api_bind_addr = "127.0.0.1:$port"
END
    (umask 077 && exec "${garage[@]}" server > "$work/log" 2>&1) &
    server=$!
    answers "$port"
    "${garage[@]}" layout assign -z here -c 1G "$("${garage[@]}" node id -q | cut -d @ -f 1)"
    "${garage[@]}" layout apply --version 1
    "${garage[@]}" key import --yes "$key" "$secret"
    "${garage[@]}" key allow --create-bucket "$key"
    "${garage[@]}" bucket create ublkstor
    "${garage[@]}" bucket allow --read --write --owner ublkstor --key "$key"
    bucket_file "http://127.0.0.1:$port" "$key" "$secret"
    export UBS_TEST_KEYS_COUNT=1
}

make_bucket() { # make_bucket KEY SECRET: retries until the server can create the bucket and store an object
    local put=(curl -fsS -m 60 --aws-sigv4 aws:amz:garage:s3 --user "$1:$2" -o /dev/null)
    head -c 9M /dev/zero > "$work/first"
    wait_for 20 "the bucket" "${put[@]}" -X PUT "http://127.0.0.1:$port/ublkstor"
    wait_for 20 "the first object" "${put[@]}" -T "$work/first" "http://127.0.0.1:$port/ublkstor/first"
}

begin_minio() {
    from_conda minio-server minio
    port=$(free_port)
    MINIO_ROOT_USER=testing MINIO_ROOT_PASSWORD=testtest MINIO_SITE_REGION=garage MINIO_CI_CD=1 \
        MINIO_UPDATE=off MINIO_CALLHOME_ENABLE=off MINIO_BROWSER=off \
        "$servers/conda/bin/minio" server --quiet --address "127.0.0.1:$port" \
        --console-address "127.0.0.1:$(free_port)" "$work/minio" > "$work/log" 2>&1 &
    server=$!
    answers "$port"
    make_bucket testing testtest
    bucket_file "http://127.0.0.1:$port" testing testtest
    export UBS_TEST_KEYS_COUNT=1
}

begin_seaweedfs() {
    from_conda seaweedfs weed
    port=$(free_port)
    mkdir -p "$work/weed"
    # SeaweedFS creates missing buckets for an administrator, so the tests use an ordinary identity.
    printf '{"identities": [%s, %s]}' \
        '{"name": "admin", "credentials": [{"accessKey": "admin", "secretKey": "adminadmin"}], "actions": ["Admin"]}' \
        '{"name": "test", "credentials": [{"accessKey": "testing", "secretKey": "testtest"}], "actions": ["Read", "List", "Write"]}' \
        > "$work/weed.json"
    local ports=() part
    for part in master.port master.port.grpc volume.port volume.port.grpc filer.port filer.port.grpc s3.port.grpc; do
        ports+=("-$part=$(free_port)")
    done
    "$servers/conda/bin/weed" server -dir="$work/weed" -ip=127.0.0.1 -ip.bind=127.0.0.1 "${ports[@]}" -volume.max=100 \
        -master.volumeSizeLimitMB=64 -master.telemetry=false -s3 -s3.port="$port" -s3.port.iceberg=0 \
        -s3.config="$work/weed.json" > "$work/log" 2>&1 &
    server=$!
    answers "$port"
    make_bucket admin adminadmin
    bucket_file "http://127.0.0.1:$port" testing testtest
}

[ $# -gt 0 ] || set -- moto
for name in "$@"; do
    case $name in
        moto | tls | s3s | garage | minio | seaweedfs) ;;
        *) echo "s3: $name is not a known server; use moto, tls, s3s, garage, minio or seaweedfs"; exit 2 ;;
    esac
done
for name in "$@"; do
    echo "s3: $name"
    (
        trap end EXIT
        "begin_$name"
        if [ -n "${UBS_S3_RUN:-}" ]; then
            UBS_TEST_SERVER_PID=$server $UBS_S3_RUN --bucket "$UBS_TEST_BUCKET"
            exit
        fi
        but=()
        case $name in
            tls) but=(--skip a_bad_network) ;; # the fault-injecting proxy supports only plain HTTP
            # This server fails a read of an object's tail if the object is shorter than the range, and it creates
            # missing buckets.
            s3s) but=(--skip in_parts_until_it_is_deleted --skip wrong_keys_and_buckets) ;;
        esac
        "$cargo" test -q --workspace --test servers --test processes -- --ignored needs_s3_server "${but[@]}"
        "$cargo" build -q --workspace --bin metad --bin storaged --bin clientd --bin ubsctl --bin ubs-bench
        tests/conform/backups.sh
    )
done
