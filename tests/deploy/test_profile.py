#!/usr/bin/env python3
"""Checks that the packages' profile optimizes every crate. Cargo lets it inherit the exceptions of the release profile."""

import tomllib
import unittest
from pathlib import Path

PROFILES = tomllib.loads((Path(__file__).resolve().parents[2] / "Cargo.toml").read_text())["profile"]


class Profile(unittest.TestCase):
    def test_no_crate_of_the_packages_is_below_level_2(self) -> None:
        dist = PROFILES["dist"]
        exceptions = PROFILES[dist["inherits"]]["package"] | dist["package"]
        levels = {crate: settings.get("opt-level", dist["opt-level"]) for crate, settings in exceptions.items()}
        self.assertEqual([crate for crate, level in levels.items() if level < 2], [], "add them to [profile.dist.package]")


if __name__ == "__main__":
    unittest.main()
