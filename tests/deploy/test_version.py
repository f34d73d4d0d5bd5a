#!/usr/bin/env python3
"""Checks which commits deploy/packaging.sh gives the plain version of a release."""

import os
import subprocess
import tempfile
import unittest
from pathlib import Path

PACKAGING = Path(__file__).resolve().parents[2] / "deploy/packaging.sh"


class Version(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.shell("git init -q && git config user.name test && git config user.email test@example.org")
        self.shell("mkdir -p deploy/debian deploy/helm/ublkstor programs && ln -s /bin/sh programs/ubsctl")
        (self.root / "Cargo.toml").write_text('version = "1.2.0"\n')
        (self.root / "deploy/helm/ublkstor/Chart.yaml").write_text("version: 1.2.0\nappVersion: 1.2.0\n")

    def shell(self, script: str) -> str:
        return subprocess.check_output(["bash", "-ec", script], cwd=self.root, env={"PATH": os.environ["PATH"]}, text=True)

    def version_after_commit(self, text: str, day: int) -> str:
        changelog = f"ublkstor (1.2.0) unstable; urgency=medium\n\n  * {text}\n\n -- Test <test@example.org>  {day} Jan 2027\n"
        (self.root / "deploy/debian/changelog").write_text(changelog)
        self.shell("git add . && git commit -q -m change")
        return self.shell(f"PROGRAMS=programs; . '{PACKAGING}'; echo $UBS_VERSION").strip()

    def test_a_new_date_makes_a_new_candidate(self) -> None:
        self.assertEqual(self.version_after_commit("Release.", day=1), "1.2.0")
        self.assertRegex(self.version_after_commit("Release 1.2.", day=1), r"^1\.2\.0\+1\.g[0-9a-f]{7}$")
        self.assertEqual(self.version_after_commit("Release 1.2.", day=2), "1.2.0")


if __name__ == "__main__":
    unittest.main()
