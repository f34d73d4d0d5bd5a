#!/usr/bin/env bash
# Tests the scripts that run the tests: the list of deep parts is complete, and only a success is reported as passed.
set -uo pipefail
export LC_ALL=C
cd "$(dirname "$0")/../.." || exit
. tests/ci/steps.sh
. tests/ci/selection.sh
table=tests/ci/deep-parts.txt
rows=$(grep -vE '^(#|$)' $table)
names=$(cut -d' ' -f1 <<< "$rows")
ci_seconds_max=600

errors=0
error() {
    echo "test-runner: FAILED: $*"
    errors=$((errors + 1))
}
same() { [ "$2" = "$3" ] || error "$1: expected '$2', found '$3'"; } # same WHAT EXPECTED FOUND
listed() { grep -qxF -- "$1" <<< "$names" || error "add the part $1 to $table"; }

same "malformed rows" '' "$(grep -vE '^\S+( +[A-Z_]+=\S+)*$' <<< "$rows")"
same "parts listed twice" '' "$(sort <<< "$names" | uniq -d)"

# The parts of CI exist, and those with a recorded duration fit. The fastest pass counts, because a busy machine is slower.
for part in "${ci_parts[@]}"; do listed "$part"; done
ci_seconds=0
for part in "${ci_parts[@]}"; do
    length=$(awk -v part="$part" '$1 == part { print (NF > 1 ? "short" : "full") }' <<< "$rows")
    seconds=$(awk -v run="$part $length passed" '$3 " " $4 " " $5 == run { print $6 }' tests/ci/deep-results.txt | sort -n | head -n 1)
    ci_seconds=$((ci_seconds + ${seconds:-0}))
done
[ "$ci_seconds" -le $ci_seconds_max ] || error "the parts in tests/ci/selection.sh take $ci_seconds s, above $ci_seconds_max s"

# Every model and every VM script belongs to a part, and every part of the VM has a script.
while read -r module; do listed "tla-$module"; done < <(awk '$2 == "small" { print $1 }' tla/checks.txt | sort -u)
for script in tests/vm/long/*.sh; do listed "long-$(basename "$script" .sh)"; done
filters=$(sed -n 's/^vm-//p' <<< "$names")
vm_tests=$(basename -s .sh tests/vm/scripts/*.sh; echo harness_fails_what_must_fail)
same "VM scripts without a vm- part in $table" '' "$(grep -vF "$filters" <<< "$vm_tests")"
for filter in $filters; do grep -qF "$filter" <<< "$vm_tests" || error "the part vm-$filter matches no script"; done

# `make check` finds the crate of a file, also where one crate is inside the folder of another.
same "crates of files" 'nvmf slice volume' \
    "$(tests/ci/check.sh --crates-of README.md nvmf/src/lib.rs nvmf/slice/src/removed/file.rs client/volume/{Cargo.toml,src/lib.rs} | xargs)"

# `make check` finds the changes in a small repository. `true` replaces cargo and xtask.
scratch=$(mktemp -d) || exit
trap 'rm -rf "$scratch"' EXIT
mkdir -p "$scratch"/{tests/ci,one/{src,tests},target/debug}
cp tests/ci/{check,steps}.sh "$scratch/tests/ci"
ln -s "$(type -P true)" "$scratch/target/debug/xtask"
echo 'name = "one"' > "$scratch/one/Cargo.toml"
# The developer's Git configuration, and the variables of a Git hook, must not apply.
in_scratch() { env -i -C "$scratch" PATH="$PATH" CARGO=true "$@"; }
scratch_git() { in_scratch git -c user.name=test -c user.email=test@example.com "$@"; }
commit_all() { scratch_git add . && scratch_git commit -qm change; }
check_prints() { # check_prints WHAT TEXT [BASE]
    local output
    output=$(in_scratch bash tests/ci/check.sh "${@:3}" 2>&1)
    [[ $output == *"$2"* ]] || error "make check with $1: expected '$2', found '$output'"
}
check_prints "a source archive" "is not a Git clone"
scratch_git init -qb main && commit_all
check_prints "a BASE before the first commit" "--unshallow" HEAD~1
check_prints "an option as BASE" "is not a commit" --stat
scratch_git switch -qc topic && touch "$scratch/one/src/lib.rs" && commit_all
scratch_git switch -q main && scratch_git merge -q --no-ff -m merge topic
check_prints "a merge" "libraries: one"
touch "$scratch"/{Cargo.lock,one/tests/é.rs}
check_prints "a new integration test" "integration tests: one/tests changed"
check_prints "a new lock file" "dependent crates: Cargo.lock changed"

# Only a command that ends by itself with exit code 0 counts as passed.
outcome() { # outcome COMMAND...: prints its word in the report, and the exit code of the run
    (
        step part "$@" > /dev/null
        report | awk '$2 ~ /^part/ { printf "%s ", $1 }'
        echo $?
    )
}
same "a success" 'passed 0' "$(outcome true)"
same "a failure" 'FAILED 1' "$(outcome false)"
same "a skip" 'skipped 0' "$(outcome sh -c 'exit 77')"
same "a part that exits with 0 when it is stopped" 'FAILED 1' "$(outcome timeout 1 sh -c 'trap "exit 0" TERM; sleep 600 & wait')"

python3 tests/ci/test_deep_runner.py || error "the runner of the deep tests"

[ $errors = 0 ] || exit 1
echo "test-runner: ok"
