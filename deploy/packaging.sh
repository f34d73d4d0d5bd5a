# shellcheck shell=bash disable=SC2034
# What the scripts that package the programs share. They source this file in the root of the checkout, and obey:
#   PROFILE=   the cargo profile [default: dist]; `dev` also selects fast compression
#   PROGRAMS=  a directory with the programs, for any architecture; otherwise they are built
export PROFILE=${PROFILE:-dist}
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

die() { echo "$(basename "$0" .sh): $*" >&2; exit 2; }

# Prints the version in Cargo's notation. A release is the commit that set it or its date in deploy/debian/changelog.
# The Nth commit after it, and every prerelease, has the suffix +N.gCOMMIT. Uncommitted changes add .dirty to that.
source_version() {
    local version released later dirty=
    version=$(sed -n '1s/^ublkstor (\(.*\)) .*/\1/p' deploy/debian/changelog | tr '~' -)
    grep -qxF "version = \"$version\"" Cargo.toml ||
        die "deploy/debian/changelog has version $version, but Cargo.toml has a different one; make them equal"
    [ "$(grep -cxF -e "version: $version" -e "appVersion: $version" deploy/helm/ublkstor/Chart.yaml)" = 2 ] ||
        die "deploy/debian/changelog has version $version; set version and appVersion in the chart's Chart.yaml to it"
    if [ -e .git ]; then
        released=$(git log -1 --format=%H -G'^(ublkstor \(| -- )' -- deploy/debian/changelog) || exit
        later=$(git rev-list --count "$released..HEAD") || exit
        git diff --quiet HEAD || dirty=.dirty
        if [[ $later != 0 || $version = *-* || -n $dirty ]]; then version+=+$later.g$(git rev-parse --short=7 HEAD)$dirty; fi
    fi
    echo "$version"
}

build_programs() { # build_programs PROFILE: prints their directory
    tests/ci/deps.sh --for build >&2 && deploy/build.sh "$1" >&2 && echo "$target/${1/#dev/debug}"
}

architecture_of() { # architecture_of PROGRAM: prints the name that Debian and OCI use
    [ -f "$1" ] || die "$1 does not exist; set PROGRAMS to a directory with all programs"
    case $(LC_ALL=C readelf --file-header "$1") in
        *Machine:*X86-64*) echo amd64 ;;
        *Machine:*AArch64*) echo arm64 ;;
        *) die "$1 is a program neither for x86-64 nor for arm64; set PROGRAMS to another directory" ;;
    esac
}

# The exported values keep one version and one build for all the scripts that `make dist` runs.
UBS_VERSION=${UBS_VERSION:-$(source_version)}
PROGRAMS=${PROGRAMS:-$(build_programs "$PROFILE")}
PROGRAMS=$(realpath -m "$PROGRAMS")
export UBS_VERSION PROGRAMS
architecture=$(architecture_of "$PROGRAMS/ubsctl")
case $architecture in
    amd64) processor=x86_64 ;;
    arm64) processor=aarch64 ;;
esac
# Debian and RPM mark a prerelease with a tilde. The tag of an image cannot contain a plus sign.
package_version=${UBS_VERSION/-/\~}
image_tag=${UBS_VERSION/+/_}
