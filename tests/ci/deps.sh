#!/usr/bin/env bash
# Installs the Debian packages that are missing, and prints their names.
#   tests/ci/deps.sh [--for SET] [PACKAGE...]
# SET is one of:
#   test   the C dependencies of the libraries and the simulator, for `make test`
#   build  the C dependencies of all programs
#   demo   those of the daemons and ubsctl, and the clients that `make demo` runs
#   lint   build, and the linters
#   all    everything that the tests need (the default), except a browser
#   cross  build, and the cross compiler for arm64
#   arm64  cross, and the programs that build and emulate the guest of tests/arm64
#   browser  the C dependencies of the daemons, and Chromium for the test of the dashboard
#   cost   build, and the guest of tests/cost
#   kubernetes  build, and the programs that start the Kubernetes cluster of the tests
#   libvirt  build, libvirtd without its system service, QEMU, and the contents of the guest
#   postgres  build, the libraries of PostgreSQL, and the programs that put a block device on an NBD export
set -euo pipefail

set=all
if [ "${1:-}" = --for ]; then
    set=${2:-}
    shift 2 || true
fi

packages=(build-essential pkg-config capnproto libcapnp-dev linux-libc-dev "$@")
installed() { dpkg-query -W -f '${db:Status-Status}\n' "$1" 2> /dev/null | grep -qx installed; }
# Any package that provides the program will do.
want_program() { command -v "$1" > /dev/null || packages+=("$2"); }

# bindgen needs it for ubs-rescue, and for the tests that compare ublk's layouts with the kernel's header. Any version
# will do.
want_libclang() { installed 'libclang-*-dev' || packages+=(libclang-dev); }
want_demo() {
    packages+=(e2fsprogs fio)
    want_program qemu-img qemu-utils
}
want_lint() {
    want_program shellcheck shellcheck
    want_program perlcritic libperl-critic-perl
    python3 -m pip --version > /dev/null 2>&1 || packages+=(python3-pip)
    want_libclang
}
want_tests() {
    # The contents of the test guest. Tools whose installation would change this machine (mdadm brings udev and units)
    # are unpacked by tests/vm instead.
    packages+=(
        qemu-system-x86 busybox-static xfsprogs kmod xz-utils dash binutils util-linux
        nvme-cli iproute2 cryptsetup-bin dmsetup strace libnbd-bin faketime libnl-genl-3-200 nftables jq
    )
    want_program java default-jre-headless
}
want_cross() {
    packages+=(gcc-aarch64-linux-gnu libc6-dev-arm64-cross)
    want_libclang
}
want_kubernetes() {
    packages+=(binutils buildah curl iproute2 mmdebstrap openssl)
    want_libclang
    python3 -m pip --version > /dev/null 2>&1 || packages+=(python3-pip)
}
want_libvirt() {
    packages+=(libvirt-daemon libvirt-clients qemu-system-x86 busybox-static kmod xz-utils iproute2 jq python3)
    want_libclang
}
want_postgres() {
    # tests/postgres/run.sh unpacks PostgreSQL itself, because its packages would start a service.
    packages+=(e2fsprogs xfsprogs libnbd-bin libpq5 libxml2 libicu-dev libreadline-dev)
    want_program qemu-storage-daemon qemu-system-common
    want_program python3 python3
    want_libclang
}
case $set in
    test) ;;
    build) want_libclang ;;
    demo) want_demo ;;
    lint) want_lint ;;
    cross) want_cross ;;
    arm64) want_cross; packages+=(qemu-system-arm cpio e2fsprogs kmod xz-utils) ;;
    browser) want_program chromium chromium; want_program python3 python3 ;;
    cost) want_libclang; want_program qemu-system-x86_64 qemu-system-x86; packages+=(busybox-static kmod binutils xz-utils zstd fio iproute2 python3) ;;
    kubernetes) want_kubernetes ;;
    libvirt) want_libvirt ;;
    postgres) want_postgres ;;
    all) want_demo; want_lint; want_tests ;;
    *) echo "deps: --for '$set': use test, build, demo, lint, cross, arm64, browser, cost, kubernetes, libvirt, postgres or all" >&2; exit 2 ;;
esac

command -v cargo > /dev/null || { echo "deps: cargo is missing: install Rust (rustup, or a rustc of at least the version in Cargo.toml)" >&2; exit 2; }
if ! command -v dpkg-query > /dev/null; then
    echo "deps: this is not a Debian-like system; install the equivalents of: ${packages[*]}" >&2
    exit 0
fi

# Automatic updates often hold apt's locks on a new machine. apt's own option to wait covers only the lock of dpkg.
apt_get() {
    local errors deadline=$((SECONDS + 900))
    until { errors=$("${as_root[@]}" env LC_ALL=C DEBIAN_FRONTEND=noninteractive apt-get -q -y "$@" 2>&1 >&3); } 3>&1; do
        if [[ $errors != *"Could not get lock"* ]] || [ $SECONDS -ge $deadline ]; then
            printf '%s\ndeps: apt-get %s failed; run this command again when apt works\n' "$errors" "$*" >&2
            exit 1
        fi
        echo "deps: waiting for another package manager: ${errors%%$'\n'*}"
        sleep 5
    done
    [ -z "$errors" ] || echo "$errors" >&2
}

missing=()
for package in "${packages[@]}"; do installed "$package" || missing+=("$package"); done

if [ ${#missing[@]} -gt 0 ]; then
    echo "deps: installing ${missing[*]}"
    as_root=()
    if [ "$(id -u)" != 0 ]; then
        command -v sudo > /dev/null || { echo "deps: run as root or install sudo; missing: ${missing[*]}" >&2; exit 2; }
        as_root=(sudo)
    fi
    apt_get update
    apt_get install --no-install-recommends "${missing[@]}"
    # To install Debian's emulator, apt removes a qemu-utils that came from backports.
    if ! installed qemu-utils && [[ " ${missing[*]} " = *" qemu-system-x86 "* ]]; then
        apt_get install --no-install-recommends qemu-utils
    fi
fi

if [ "$set" = lint ] || [ "$set" = all ]; then
    for component in rustfmt clippy; do
        program=cargo-${component/rustfmt/fmt}
        if ! command -v "$program" > /dev/null && command -v rustup > /dev/null; then
            echo "deps: adding the Rust component $component"
            rustup component add "$component"
        fi
    done
fi
echo "deps: everything is installed"
