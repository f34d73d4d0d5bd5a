# shellcheck shell=bash disable=SC2034
# Creates $root, a Debian that is not booted, in which the tests of the Debian packages and of the RPMs install them.
# DEBIAN=TAR: an existing one, with systemd, udev, ca-certificates and tzdata; otherwise mmdebstrap makes one (needs the network).
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
if [ -n "${DEBIAN:-}" ]; then
    tar -C "$root" -xf "$DEBIAN" --exclude='./dev/*'
else
    mmdebstrap --variant=apt --include=systemd,udev,ca-certificates,tzdata bookworm "$root"
fi
mkdir -p "$root/run/systemd/system" "$root/sys/block"
[ -c "$root/dev/null" ] || { rm -f "$root/dev/null"; mknod -m 666 "$root/dev/null" c 1 3; }
inside() { chroot "$root" env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin DEBIAN_FRONTEND=noninteractive "$@"; }
# A systemctl that only logs commands for running daemons, and executes commands that change files.
mv "$root"/usr/bin/systemctl{,.real}
cat > "$root/usr/bin/systemctl" << 'END'
#!/bin/sh
case " $* " in
    *" is-active "* | *" daemon-reload "*) ;;
    *" start "* | *" stop "* | *" restart "* | *" try-restart "* | *" reload "*) ;;
    *) exec systemctl.real --root=/ "$@" ;;
esac
echo "$*" >> /systemctl.log
END
chmod +x "$root/usr/bin/systemctl"
asked() { # asked WORD: whether systemctl has received WORD since the previous check
    local found=1
    grep -qw -- "$1" "$root/systemctl.log" 2> /dev/null && found=0
    return $found
}
forget() { : > "$root/systemctl.log"; }
there() { for path; do [ -e "$root/$path" ] || fail "$path is missing"; done; }
gone() { for path; do [ ! -e "$root/$path" ] || fail "$path is still there"; done; }
daemons="metad storaged clientd"
tool_units="ubs-backups ubs-api"
