# shellcheck shell=bash disable=SC2034
# The deep tests that CI runs for this tree. Advance these values after each feature (docs/internals/ci.md).

# The group of tests/ci/deep-parts.txt that was last run as a whole.
last_group=5
# Parts whose expected durations add up to at most ten minutes.
ci_parts=(sim crash three-machines demo-unprivileged demo-no-io-uring postgres)
# The first seed of the deep parts that draw random cases.
first_seed=7000
