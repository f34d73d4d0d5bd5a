#!/usr/bin/env bash
# Checks that systemd accepts the units without a warning and rates them as hardened, and that they have the settings
# that recovery depends on. Exit code 77: systemd-analyze is not installed.
set -euo pipefail
cd "$(dirname "$0")/../.."
command -v systemd-analyze > /dev/null || { echo "units: skipped: systemd-analyze is not installed"; exit 77; }

# systemd checks that the programs exist, so use a separate root with empty files in their place.
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
mkdir -p "$root"/usr/{bin,lib/systemd/system}
cp deploy/systemd/*.{service,timer} "$root/usr/lib/systemd/system/"
host=/usr/lib/systemd/system
[ -d "$host" ] || host=/lib/systemd/system
find "$host" -maxdepth 1 \( -name '*.target' -o -name '*.slice' -o -name 'modprobe@.service' \
    -o -name 'system-modprobe.slice' -o -name '-.mount' \) -exec cp -a {} "$root/usr/lib/systemd/system/" \;
ln -s usr/lib "$root/lib"
for program in metad storaged clientd ubsctl modprobe; do
    install -m 755 /dev/null "$root/usr/bin/$program"
done
install -D -m 755 /dev/null "$root/usr/sbin/modprobe"
ln -s usr/sbin "$root/sbin"
ln -s usr/bin "$root/bin"

failed=0
# Exposure by systemd's own measure, times ten: lower is better. clientd needs CAP_SYS_ADMIN.
for unit in metad:15 storaged:30 clientd:35 ubs-backup@data:30 ubs-backups:30 ubs-api:30; do
    name=${unit%:*} most=${unit#*:}
    if ! said=$(systemd-analyze verify --man=no --root="$root" "$name.service" 2>&1) || [ -n "$said" ]; then
        printf 'units: %s: systemd says: %s\n' "$name" "$said"
        failed=1
    fi
    if rated=$(systemd-analyze security --offline=yes --root="$root" --threshold="$most" "$name.service" 2>&1); then
        printf 'units: %s: %s\n' "$name" "$(printf '%s\n' "$rated" | sed -n 's/^.*Overall/overall/p')"
    else
        printf '%s\nunits: %s is more exposed than %s/100\n' "$rated" "$name" "$most"
        failed=1
    fi
done

promise() { # promise UNIT LINE CONSEQUENCE
    grep -qx "$2" "deploy/systemd/$1.service" || { echo "units: $1 lacks '$2': $3"; failed=1; }
}
for name in metad storaged clientd; do
    promise "$name" 'Type=notify' 'dependants would start too early'
    promise "$name" 'Restart=always' 'it would stay down after a crash'
done
promise clientd 'ExecStopPost=.* --after-stop' 'a host with an encrypted volume would never shut down'
said=$(systemd-analyze verify --man=no --root="$root" ubs-backup@data.timer 2>&1) && [ -z "$said" ] ||
    { echo "units: ubs-backup@data.timer: systemd reports: $said"; failed=1; }
promise ubs-backups 'Restart=always' 'backups would stop after an error'
promise ubs-api 'Restart=always' 'the API would stay down after a crash'
promise ubs-api 'RestartPreventExitStatus=2' 'a wrong configuration would restart it in a loop'
promise ubs-api 'Environment=UBS_API_TOKEN_FILE=/etc/ublkstor/api/token' 'it would refuse to start'
promise ubs-api 'Environment=UBS_IDENTITY=/var/lib/ublkstor/api/identity.pem' 'it would refuse to start'
promise ubs-api 'EnvironmentFile=-/etc/ublkstor/api/environment' 'that file must be read, and must be optional'
promise ubs-api 'StateDirectory=ublkstor/api' 'it could not renew its identity during a key rotation'
promise metad 'TimeoutStartSec=infinity' 'a long log would never be read to its end'
promise clientd 'StartLimitIntervalSec=0' 'IO would wait forever after a few crashes'
promise clientd 'PrivateMounts=yes' 'its exit could wait for its own device'
promise clientd 'LimitMEMLOCK=infinity' 'the arena is locked memory'
promise storaged 'LimitMEMLOCK=infinity' 'the arena is locked memory'
# The udev rules must read the directory in which clientd describes the devices.
grep -q '"/run/ublkstor/clientd/udev/%k"' deploy/udev/61-ublkstor.rules &&
    grep -qx 'RuntimeDirectory=ublkstor/clientd' deploy/systemd/clientd.service ||
    { echo "units: the udev rules do not read the directory that clientd writes"; failed=1; }
[ "$failed" = 0 ] && echo "units: 7 units accepted"
exit "$failed"
