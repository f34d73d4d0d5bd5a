#!/usr/bin/env python3
"""Tests the limits of check.py with made-up samples."""
from __future__ import annotations

import json
import subprocess
import tempfile
import unittest
from pathlib import Path

HERE = Path(__file__).resolve().parent
Figures = dict[str, dict[str, float]]


def at_the_limits() -> Figures:
    counts = json.loads((HERE / "recorded.json").read_text())["counts"]
    return {
        **{case: {"total": count * 1.029} for case, count in counts.items()},
        "ours1 r1": {"client": 1000},
        "ours1+idle r1": {"client": 1049},
        "ours1 cat": {"wait_us": 3330},
        "ours1-nbd cat": {"wait_us": 3330},
    }


def check(cases: Figures) -> subprocess.CompletedProcess[str]:
    rows = [{"side": case.split()[0], "load": case.split()[1], "figures": figures} for case, figures in cases.items()]
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "samples.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        return subprocess.run([HERE / "check.py", folder, "--build", "any"], capture_output=True, text=True, check=False)


class Limits(unittest.TestCase):
    def test_samples_just_within_the_limits_pass(self) -> None:
        self.assertEqual(check(at_the_limits()).returncode, 0)

    def test_each_figure_fails_just_beyond_its_limit(self) -> None:
        for case, figures in at_the_limits().items():
            factor = 0.998 if case == "ours1 r1" else 1.002
            done = check({**at_the_limits(), case: {key: value * factor for key, value in figures.items()}})
            self.assertEqual((done.returncode, done.stdout.count("FAILED")), (1, 1), case)

    def test_a_missing_sample_fails(self) -> None:
        cases = at_the_limits()
        del cases["ours3-tls w32"]
        done = check(cases)
        self.assertEqual((done.returncode, done.stderr), (1, "there is no sample of w32 on ours3-tls\n"))


if __name__ == "__main__":
    unittest.main()
