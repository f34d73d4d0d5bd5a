"""The modules of tests/ci/deep_runner.py."""
