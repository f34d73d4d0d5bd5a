# shellcheck shell=bash
# Sourced. Decides which deep tests a CI run takes; tests/ci/rotation.sh tests it.
# The functions that need the table of tests/ci/deep-parts.txt read it from standard input.

table_rows() { grep -vE '^(#|$)'; }

# plan COMMIT: prints every part once, as "own NAME SECONDS" or "spare NAME SECONDS", in the order of execution.
# The hash selects a group, whose parts come first. It also selects the first part within each group, so that a slow
# machine does not always cut the same one. The parts of the other groups follow, for a run that has time to spare.
plan() {
    table_rows | awk -v pick=$((16#${1:0:7})) -v shift=$((16#${1:7:7})) '
        { row[$2, size[$2]++] = $1 " " $3; if ($2 > groups) groups = $2 }
        END {
            for (i = 0; i < groups; i++) {
                group = (pick + i) % groups + 1
                for (j = 0; j < size[group]; j++) print (i ? "spare" : "own"), row[group, (shift + j) % size[group]]
            }
        }'
}

# coverage GROUPS RUNS TIMES: the probability, in percent, that RUNS independent and uniform selections include every
# group at least TIMES times. It sums the multinomial distribution, one group after the other.
coverage() {
    awk -v groups="$1" -v runs="$2" -v times="$3" '
        function factorial(n) { return n ? n * factorial(n - 1) : 1 }
        BEGIN {
            weight[0, 0] = 1 # weight[g, n] covers the ways in which the first g groups share n runs
            for (g = 1; g <= groups; g++)
                for (n = 0; n <= runs; n++)
                    for (own = times; own <= n; own++) weight[g, n] += weight[g - 1, n - own] / factorial(own)
            printf "%.1f\n", 100 * weight[groups, runs] * factorial(runs) / groups ^ runs
        }'
}
