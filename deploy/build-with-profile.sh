#!/usr/bin/env bash
# Builds the programs of the profile `dist`, and clientd and storaged with profile-guided optimization.
# Instrumented daemons serve the loads of tests/cost in an emulated guest, so the profile covers ublk and io_uring
# whatever the build machine offers. Only this workspace's crates use it; the libraries are compiled as usual.
# LLVM_PROFDATA: the llvm-profdata of rustc's LLVM [default: rustup's, Debian's, or one that micromamba installs]
set -euo pipefail
cd "$(dirname "$0")/.."
cargo=${CARGO:-cargo} target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
work=$target/training
trap '[ $? = 0 ] || echo "build-with-profile: failed; set UBS_PGO=0 to build slower daemons without a profile" >&2' EXIT

find_profdata() {
    local version cache program
    version=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
    cache=${XDG_CACHE_HOME:-$HOME/.cache}/ublkstor/llvm-$version
    for program in "$(rustc --print target-libdir)/../bin/llvm-profdata" "llvm-profdata-$version" "$cache/bin/llvm-profdata"; do
        command -v "$program" && return
    done
    # conda-forge can lag behind rustc, and an older LLVM cannot read the profile.
    if ! micromamba create -y -q -p "$cache" -c conda-forge "llvm-tools=$version" >&2; then
        echo "build-with-profile: llvm-profdata of LLVM $version is missing; run 'rustup component add llvm-tools'" >&2
        return 1
    fi
    echo "$cache/bin/llvm-profdata"
}

# cargo keeps separate results for each wrapper, but also gives them different symbol names. The wrapper therefore drops
# that salt, because a profile identifies functions by name.
build_with() { # build_with NAME RUSTC_FLAG
    cat > "$work/rustc-$1" << END
#!/usr/bin/env bash
exec "\${@/#metadata=*/metadata=ublkstor}" $(printf %q "$2")
END
    chmod +x "$work/rustc-$1"
    RUSTC_WORKSPACE_WRAPPER=$work/rustc-$1 "$cargo" build --profile dist --bin clientd --bin storaged
}

train() { # train OPTIONS_OF_COUNT...
    UBS_BIN=$work/bin tests/cost/count.py "$work/samples" --train --rounds 1 "$@" > /dev/null
}

profdata=${LLVM_PROFDATA:-$(find_profdata)}
tests/ci/deps.sh --for cost
UBS_KERNEL=${UBS_KERNEL:-$(tests/cost/kernel.sh)}
export UBS_KERNEL
rm -rf "$work"
mkdir -p "$work/bin"

"$cargo" build --profile dist
cp "$target"/dist/{metad,ubsctl} "$work/bin"
build_with instrumented "-Cprofile-generate=$work/unused"
# A failed training must not leave these among the programs to package.
mv "$target"/dist/{clientd,storaged} "$work/bin"
train --sides ours3-tls --scale 2 --cache
train --sides ours3,ours2-tls-nbd --loads r1,r32,R,w1,w32,commit1,first1,W,scatter1
# A sparse profile omits the functions that never ran. Otherwise they would be optimized for size.
"$profdata" merge --sparse -o "$work/merged" "$work"/samples/*.profraw

checksum=$(sha256sum < "$work/merged" | cut -c 1-16)
build_with "$checksum" "-Cprofile-use=$work/merged"

# rustc silently ignores a profile whose names do not match.
trained=$("$profdata" show --all-functions "$work/merged" | grep -o '_R[^:]*_7reactor[^:]*')
nm "$target/dist/storaged" | grep -F "$trained" > /dev/null || { echo "build-with-profile: rustc ignored the profile" >&2; exit 1; }
