# shellcheck shell=bash
# Functions that download packages of Debian 12 for arm64, and unpack them without installing them.
# They use a private apt configuration with the mirrors of this machine, so they need no root.

arm64_cache=${XDG_CACHE_HOME:-$HOME/.cache}/ublkstor/arm64

private_apt() { # private_apt PROGRAM ARGUMENT...
    LC_ALL=C "$1" -c "$arm64_cache/apt/apt.conf" "${@:2}"
}

debian_mirror() { # debian_mirror ARCHIVE: prints the first URI in this machine's apt sources that ends in /ARCHIVE
    # shellcheck disable=SC2016 # apt expands the variable
    apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' | sed -n "\|/$1/\?\$|{p;q}" | grep . || {
        echo "the apt sources of this machine have no mirror of /$1; add one, and run apt-get update" >&2
        return 1
    }
}

update_private_apt() {
    local apt=$arm64_cache/apt main security
    main=$(debian_mirror debian)
    security=$(debian_mirror debian-security)
    mkdir -p "$apt/lists/partial" "$apt/cache/archives/partial"
    : > "$apt/status"
    printf 'deb %s %s main\n' "$main" bookworm "$security" bookworm-security > "$apt/sources.list"
    cat > "$apt/apt.conf" << END
Dir::Etc::sourcelist "$apt/sources.list";
Dir::Etc::sourceparts "-";
Dir::State::lists "$apt/lists";
Dir::State::status "$apt/status";
Dir::Cache "$apt/cache";
APT::Architectures { "$(dpkg --print-architecture)"; "arm64"; };
APT::Sandbox::User "$(id -un)";
APT::Update::Error-Mode "any";
Acquire::Languages "none";
Acquire::Retries "3";
END
    private_apt apt-get -qq update
}

dependencies() { # dependencies PATTERN PACKAGE...: prints the direct dependencies whose names begin with PATTERN
    private_apt apt-cache depends "${@:2}" | sed -n "s/^ *Depends: \($1.*\)/\1/p"
}

unpack_packages() { # unpack_packages DIRECTORY PACKAGE...: DIRECTORY appears only when it is complete
    local partial=$1.partial package
    rm -rf "$partial"
    mkdir -p "$partial/packages"
    (cd "$partial/packages" && private_apt apt-get -qq download "${@:2}")
    for package in "$partial"/packages/*.deb; do dpkg -x "$package" "$partial/root"; done
    mv -T "$partial/root" "$1"
    rm -r "$partial"
}

unpack_with_dependencies() { # unpack_with_dependencies DIRECTORY PACKAGE...: unpacks only packages that are built for arm64
    local plan packages
    plan=$(private_apt apt-get -o APT::Architecture=arm64 --simulate --no-install-recommends install "${@:2}")
    mapfile -t packages < <(sed -n 's/^Inst \([^ :]*\).* \[arm64\]).*/\1:arm64/p' <<< "$plan")
    unpack_packages "$1" "${packages[@]}"
}
