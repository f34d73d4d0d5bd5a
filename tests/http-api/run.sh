#!/usr/bin/env bash
# Tests `ubsctl serve` on secure clusters on loopback.
#   tests/http-api/run.sh routes     every route, and the guards
#   tests/http-api/run.sh clients    a generated client, and schemathesis; installs both from PyPI into the cache directory
#   tests/http-api/run.sh browser    the actions of the dashboard in Chromium
# UBS_BIN: a folder with metad, storaged, clientd and ubsctl [default: target/debug].
set -euo pipefail
cd "$(dirname "$0")/../.."
export PYTHONDONTWRITEBYTECODE=1

install_clients() {
    local packages=(schemathesis==4.32.5 openapi-python-client==0.29.1)
    local dir=${XDG_CACHE_HOME:-$HOME/.cache}/ublkstor/http-api/${packages[0]#*==}-${packages[1]#*==}
    if [ ! -d "$dir" ]; then
        rm -rf "$dir.new"
        python3 -m pip install -q --target "$dir.new" "${packages[@]}"
        mv "$dir.new" "$dir"
    fi
    export PYTHONPATH=$dir PATH=$dir/bin:$PATH
}

case ${1:-} in
    routes) tests=(routes guards) ;;
    clients) install_clients; tests=(generated_client schema) ;;
    browser) tests=(dashboard_actions) ;;
    *) echo "usage: tests/http-api/run.sh routes|clients|browser" >&2; exit 2 ;;
esac
for name in "${tests[@]}"; do
    python3 "tests/http-api/test_$name.py"
done
echo "http-api $1: ok"
