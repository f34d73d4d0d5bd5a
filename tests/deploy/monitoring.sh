#!/usr/bin/env bash
# Checks that the alert rules and the dashboard use only released metrics, that the panels' queries are valid, and that
# the alerts fire when they should. If promtool is not installed, it is unpacked from Debian's package into the cache
# directory.
# Exit code 77: there is neither promtool nor apt; everything else was checked.
set -euo pipefail
cd "$(dirname "$0")/../.."
rules=deploy/prometheus/ublkstor.rules.yml dashboard=deploy/grafana/ublkstor.json
promised=$(cat tests/interface/metrics*.txt)

has() { grep -qE "^[a-z]+ $1" <<< "$promised"; }
unknown() { # reads queries from standard input, and prints the metrics, labels and kinds that no program exports
    local selector name label value
    sed 's/\\"/"/g' | grep -oE '\bubs_[a-z0-9_]+(\{[^}]*\})?' | sort -u | while read -r selector; do
        name=${selector%%\{*}
        has "$name(\{|\$)" || { echo "$name"; continue; }
        grep -oE '[a-z_]+(=~|!~|!=|=)"[^"]*"' <<< "$selector" | while IFS='=!~"' read -r label value; do
            has "$name\{(.*,)?$label[=,}]" || echo "$name{$label}"
            [ "$label" = kind ] || continue
            for value in $(tr -d '~="' <<< "$value" | tr '|' ' '); do
                has "$name\{(.*,)?kind=\"$value\"" || echo "$name{kind=\"$value\"}"
            done
        done || true
    done
}

# Test the check itself: it must detect unknown names.
found=$(unknown <<< 'ubs_none + ubs_store_bytes{kind=~"free|none"} + ubs_store_bytes{volume="x"} + ubs_metad_term' | paste -s -d' ')
[ "$found" = 'ubs_none ubs_store_bytes{kind="none"} ubs_store_bytes{volume}' ] || { echo "monitoring: this test is broken: $found"; exit 1; }
for file in $rules $dashboard; do
    missing=$(unknown < $file)
    [ -z "$missing" ] || { printf 'monitoring: %s uses metrics that no program exports:\n%s\n' $file "$missing"; exit 1; }
done

# Installing the package would create a user and start a Prometheus server, so only the one program is unpacked.
unpack_promtool() ( # unpack_promtool DIR
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    cd "$work"
    # Debian 13 has a package for promtool alone.
    download() { apt-get -qq download promtool 2> /dev/null || apt-get -qq download prometheus; }
    download || { apt-get -qq update; download; }
    dpkg-deb --fsys-tarfile ./*.deb | tar -x ./usr/bin/promtool
    install -D usr/bin/promtool "$1/promtool.new"
    mv "$1/promtool.new" "$1/promtool"
)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/ublkstor/promtool
PATH=$PATH:$cache
if ! command -v promtool > /dev/null; then
    command -v apt-get > /dev/null || { echo "the metrics exist; install promtool to test the alerts as well"; exit 77; }
    unpack_promtool "$cache"
fi
promtool test rules tests/deploy/alerts.yml
# Convert the panels' queries to rules, so that promtool can check them.
panels=$(mktemp)
trap 'rm -f "$panels"' EXIT
{
    echo 'groups: [{name: panels, rules: ['
    sed -n 's/^ *"expr": \(".*"\),\{0,1\}$/{record: panel, expr: \1},/p' $dashboard | sed 's/\$__rate_interval/5m/g' |
        awk '{ sub("record: panel", "record: panel" NR); print }'
    echo ']}]'
} > "$panels"
promtool check rules "$panels"
