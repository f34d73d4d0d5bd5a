#!/usr/bin/env bash
# Runs one linter on the scripts of the repository, except those that tests/ci/lint-exempt.txt lists.
#   tests/ci/lint-scripts.sh shellcheck   shell scripts
#   tests/ci/lint-scripts.sh ruff         Python files
#   tests/ci/lint-scripts.sh mypy         Python files that are not tests, the packages in tests/kubernetes, tests/peers and tests/cost
# ruff and mypy are installed from PyPI into the cache directory when there is a file to check.
set -euo pipefail
cd "$(dirname "$0")/../.."
linter=${1:-}
cache=${XDG_CACHE_HOME:-$HOME/.cache}/ublkstor/lint
exempt=tests/ci/lint-exempt.txt

# Tracked and new files that are not exempt.
candidates() {
    git ls-files --cached --others --exclude-standard | sort -u | grep -vxFf "$exempt"
}
# Files of a language, by extension or, for files without one, by their first line.
files_of() { # files_of EXTENSION INTERPRETER_PATTERN
    local file first
    while read -r file; do
        [ -f "$file" ] || continue
        case ${file##*/} in
            *."$1") echo "$file" ;;
            *.*) ;;
            *) if read -r -n 80 first < "$file" && [[ $first =~ ^#!.*[/\ ]($2)(\ |$) ]]; then echo "$file"; fi ;;
        esac
    done <<< "$all"
}
from_pypi() { # from_pypi NAME VERSION ARGUMENT...
    local name=$1 version=$2 dir=$cache/$1-$2
    shift 2
    if [ ! -d "$dir" ]; then
        rm -rf "$dir.new"
        python3 -m pip install -q --target "$dir.new" "$name==$version"
        mv "$dir.new" "$dir"
    fi
    PYTHONPATH=$dir "$dir/bin/$name" "$@"
}

while read -r file; do
    [[ $file == '#'* ]] || [ -f "$file" ] || { echo "lint: $file no longer exists; remove it from $exempt" >&2; exit 1; }
done < "$exempt"

all=$(candidates)
case $linter in
    shellcheck) mapfile -t files < <(files_of sh 'sh|bash|dash') ;;
    ruff) mapfile -t files < <(files_of py python3) ;;
    mypy) mapfile -t files < <(files_of py python3 | awk '!/(^|\/)(tests?\/|test_[^\/]*$)/ || /^tests\/(kubernetes\/.*|peers|cost)\//') ;;
    *) echo "lint: '$linter' is not a linter; use shellcheck, ruff or mypy" >&2; exit 2 ;;
esac
echo "$linter: ${#files[@]} files"
[ ${#files[@]} -gt 0 ] || exit 0
case $linter in
    # SC1091: the scripts for the VM source files that exist only in the guest.
    shellcheck) printf '%s\0' "${files[@]}" | xargs -0 -n 8 -P "$(nproc)" shellcheck --external-sources --exclude=SC1091 ;;
    ruff) from_pypi ruff 0.17.8 check --no-cache "${files[@]}" ;;
    mypy) from_pypi mypy 2.5.0 --strict --scripts-are-modules --cache-dir=/dev/null "${files[@]}" ;;
esac
