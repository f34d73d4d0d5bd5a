# shellcheck shell=bash disable=SC2034
# The deep tests that CI runs for this tree. Advance these values after each feature (docs/internals/ci.md).

# Parts that take at most ten minutes together when shortened.
ci_parts=(sim crash three-machines http-api-routes demo-unprivileged demo-no-io-uring postgres)
# The first seed of the deep parts that draw random cases.
first_seed=10800
