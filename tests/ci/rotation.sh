#!/usr/bin/env bash
# Tests how CI selects, limits and reports the deep tests, and that docs/internals/ci.md states their coverage correctly.
set -uo pipefail
export LC_ALL=C
cd "$(dirname "$0")/../.." || exit
. tests/ci/steps.sh
. tests/ci/plan.sh
table=tests/ci/deep-parts.txt
rows=$(table_rows < $table)
names=$(cut -d' ' -f1 <<< "$rows")
groups=$(awk '{ print $2 }' <<< "$rows" | sort -u | wc -l)
group_seconds_max=$(sed -n 's/^group_seconds=//p' .ci/run)

errors=0
error() {
    echo "rotation: FAILED: $*"
    errors=$((errors + 1))
}
same() { [ "$2" = "$3" ] || error "$1: expected '$2', found '$3'"; } # same WHAT EXPECTED FOUND
listed() { grep -qxF -- "$1" <<< "$names" || error "add the part $1 to $table"; }

# Every group fits.
same "malformed rows" '' "$(grep -vE '^\S+ +[1-9] +[0-9]+ (limit|measured|derived|guess)( +[A-Z_]+=\S+)*$' <<< "$rows")"
same "parts listed twice" '' "$(sort <<< "$names" | uniq -d)"
same "groups above $group_seconds_max s" '' "$(awk -v max="$group_seconds_max" '
    { sum[$2] += $3 } END { for (group in sum) if (sum[group] > max) print "group " group ": " sum[group] " s" }' <<< "$rows")"

# Every model and every VM script belongs to a part, and every part of the VM has a script.
while read -r module; do listed "tla-$module"; done < <(awk '$2 == "small" { print $1 }' tla/checks.txt | sort -u)
for script in tests/vm/long/*.sh; do listed "long-$(basename "$script" .sh)"; done
filters=$(sed -n 's/^vm-//p' <<< "$names")
vm_tests=$(basename -s .sh tests/vm/scripts/*.sh; echo harness_fails_what_must_fail)
same "VM scripts without a vm- part in $table" '' "$(grep -vF "$filters" <<< "$vm_tests")"
for filter in $filters; do grep -qF "$filter" <<< "$vm_tests" || error "the part vm-$filter matches no script"; done

# A plan has every part once, and consecutive hashes select each group once.
own=
for ((pick = 0; pick < groups; pick++)); do
    planned=$(plan "$(printf '%07x1234567' $pick)" < $table)
    same "parts of plan $pick" "$(sort <<< "$names")" "$(cut -d' ' -f2 <<< "$planned" | sort)"
    own+=$(awk '$1 == "own" { print $2 }' <<< "$planned")$'\n'
done
same "own parts of all plans" "$(sort <<< "$names")" "$(printf %s "$own" | sort)"
small=$'a 1 10\nb 2 20\nc 2 30'
same "a plan" 'own b 20,own c 30,spare a 10' "$(plan 00000010000000 <<< "$small" | paste -s -d,)"
same "a shifted plan" 'own c 30,own b 20,spare a 10' "$(plan 00000010000001 <<< "$small" | paste -s -d,)"

# The probability agrees with a count of all sequences, and the manual states it.
counted() { # counted PATTERN: the share of all sequences of 7 selections from 3 groups that match it for every group
    printf '%s\n' {1..3}{1..3}{1..3}{1..3}{1..3}{1..3}{1..3} |
        awk "/${1//G/1}/ && /${1//G/2}/ && /${1//G/3}/"' { n++ } END { printf "%.1f", 100 * n / NR }'
}
same "every group once" "$(counted G)" "$(coverage 3 7 1)"
same "every group twice" "$(counted 'G.*G')" "$(coverage 3 7 2)"
same "fewer runs than groups" 0.0 "$(coverage 4 3 1)"
for runs in 10 15 20; do
    row="| $runs | $(coverage "$groups" $runs 1) % | $(coverage "$groups" $runs 2) % |"
    grep -qF "$row" docs/internals/ci.md || error "docs/internals/ci.md lacks the row: $row"
done

# Only a command that ends by itself with exit code 0 counts as passed.
outcome() { # outcome SECONDS COMMAND...
    (
        step --until $((SECONDS + $1)) part "${@:2}" > /dev/null
        report | awk '$2 ~ /^part/ { print $1 }'
    )
}
same "a success" passed "$(outcome 600 true)"
same "a failure" FAILED "$(outcome 600 false)"
same "a skip" skipped "$(outcome 600 sh -c 'exit 77')"
same "a timeout inside the test" FAILED "$(outcome 600 sh -c 'exit 124')"
same "a part that is cut" UNFINISHED "$(outcome 2 sleep 600)"
same "a part that exits with 0 when it is cut" UNFINISHED "$(outcome 2 sh -c 'trap "exit 0" TERM; sleep 600 & wait')"
same "a part without time" UNFINISHED "$(outcome 0 true)"

[ $errors = 0 ] || exit 1
echo "rotation: ok; 10 runs select all $groups groups with a probability of $(coverage "$groups" 10 1) %"
