# shellcheck shell=bash disable=SC2034
# The deep tests that CI runs for this tree. Advance these values after each feature (docs/internals/ci.md).

# Parts that take at most three minutes together when shortened, on a machine that has only the dev build.
ci_parts=(three-machines demo-unprivileged demo-no-io-uring)
# The first seed of the deep parts that draw random cases.
first_seed=10800
