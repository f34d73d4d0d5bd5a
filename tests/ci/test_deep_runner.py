"""Tests the runner of the deep tests with mock parts, in a small Git repository."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from deep.tree import is_hashed

CI = Path(__file__).resolve().parent
RESULTS = "tests/ci/deep-results.txt"
# Logs each call, and runs the commands in the variable mock_build or mock_PART.
MOCK_COMMANDS = """#!/bin/bash
name=$2
[ "$1" = run ] || name=build
echo "$name${UBS_SIZE:+:$UBS_SIZE}" >> calls.log
commands=mock_$name
eval "${!commands}"
"""
# Exits with 0 when it is stopped.
HANG = "trap 'exit 0' TERM; sleep 60 &"


class Repository(unittest.TestCase):
    def setUp(self):
        self.scratch = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.scratch)
        self.root = self.scratch / "first"
        shutil.copytree(CI, self.root / "tests/ci")

    def write(self, name, text):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def shell(self, command, code=0, **variables):
        # The developer's settings and Git configuration must not apply.
        env = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", **variables}
        done = subprocess.run(["bash", "-c", command], cwd=self.root, env=env, text=True, capture_output=True, check=False)
        self.assertEqual(done.returncode, code, done.stdout + done.stderr)
        return done.stdout + done.stderr


class Runner(Repository):
    def setUp(self):
        super().setUp()
        self.write("tests/ci/deep-commands.sh", MOCK_COMMANDS)
        self.write("tests/ci/deep-parts.txt", "a UBS_SIZE=1\nb\nc\n")
        self.write("tests/ci/selection.sh", "ci_parts=(a b)\n")
        self.write(".gitignore", "*.log\n__pycache__\n")
        for name in (RESULTS, "code.rs", "README.md", "docs/install.md"):
            self.write(name, "")
        self.shell("git init -q --template=")
        self.commit()

    def commit(self):
        self.shell("git add . && git -c user.name=test -c user.email=test@example.com commit -qm change")

    def deep(self, arguments, code, calls, **variables):
        """Runs the runner, checks its exit code and what it has called, and returns its output."""
        self.write("calls.log", "")
        output = self.shell(f"tests/ci/test-deep.sh {arguments}", code, **variables)
        self.assertEqual((self.root / "calls.log").read_text().split(), calls.split(), output)
        return output

    def results(self):
        return [" ".join(line.split()[2:5]) for line in (self.root / RESULTS).read_text().splitlines()]

    def test_a_fresh_clone_resumes_a_run_on_uncommitted_changes(self):
        self.shell("rm code.rs; echo new > é.rs; ln -s missing link")
        self.assertRegex(self.deep("", 1, "build a b c", mock_b="false"), r"remains +b ")
        self.commit()
        self.shell("umask 077; git clone -q . ../second")
        self.root = self.scratch / "second"
        self.assertIn("failures on this tree: 1", self.deep("", 0, "build b"))
        self.deep("", 0, "")

    def test_only_pages_that_no_test_reads_keep_the_hash(self):
        self.deep("", 0, "build a b c")
        self.commit()
        for edit in ("echo >> code.rs", "touch new.rs", "chmod +x code.rs", "mv code.rs code2.rs", "echo >> docs/install.md", "rm README.md"):
            with self.subTest(edit):
                self.shell(edit)
                self.deep("--status", 3, "")
            self.shell("git checkout -q . && git clean -qf")
        self.shell("echo >> README.md; touch docs/new.md")
        self.deep("--status", 0, "")

    def tree(self):
        return re.search(r"-- tree (\w+)", self.shell("tests/ci/test-deep.sh --status || true"))[1]

    def test_only_the_named_passes_are_kept_and_they_name_the_tree_of_the_run(self):
        self.deep("", 0, "build a b c")
        first = self.tree()
        self.shell("echo >> code.rs")
        output = self.deep(f"--keep {first} a b", 0, "")
        self.assertRegex(output, rf"kept +a +1 s +last run: passed, full, on {first}")
        self.assertIn("0 of 2 parts have passed on this tree\n-- 2 are kept", output)
        self.deep("", 0, "build c")
        second = self.tree()
        self.shell("echo >> code.rs")
        self.deep(f"--keep {second} a", 0, "")
        self.assertTrue((self.root / RESULTS).read_text().endswith(f" {first}\n"))
        self.deep("a", 1, "build a", mock_a="false")
        self.deep("--status a", 3, "")

    def test_no_pass_is_kept_if_one_part_lacks_it_or_has_failed_since(self):
        for records, error in (
            (["2001 old b short passed 1"], "b has no full pass on the tree old"),
            (["2001 other b full passed 1"], "b has no full pass on the tree old"),
            (["2001 old b full passed 1", "2002 other b short timeout 1"], "b has failed on the tree other"),
            (["2001 first b full passed 1", "2002 other b full failed 1", "2003 old b full kept 0 first"], "b has failed on the tree other"),
            ([f"2001 {self.tree()} b full failed 1", "2002 old b full passed 1"], f"b has failed on the tree {self.tree()}"),
        ):
            with self.subTest(records):
                self.write(RESULTS, "\n".join(["2000 old a full passed 1", *records, ""]))
                self.assertIn(error, self.deep("--keep old a b", 2, ""))
                self.assertNotIn("a full kept", self.results())
        self.write(RESULTS, "- - a full passed 1\n")
        self.deep("--keep - a", 2, "")
        self.assertIn("no --short", self.deep("--keep old --short a", 2, ""))
        self.assertIn("needs the names", self.deep("--keep old", 2, ""))

    def test_a_kept_pass_is_neither_a_recent_run_nor_a_duration(self):
        self.write(RESULTS, "2000 old a full passed 700\n2001 old b full passed 1\n2002 old c full passed 1\n")
        self.deep("--keep old a", 0, "")
        self.shell("echo >> code.rs")
        self.assertIn("measured at 12 min", self.deep("--status a", 3, ""))
        self.deep("", 0, "build a b c")

    def test_recent_failures_run_first_and_then_the_parts_that_waited_longest(self):
        self.write(RESULTS, "2001 old c full timeout 1\n2000 old b full failed 1\n")
        self.deep("", 0, "build c b a")
        self.write(RESULTS, "2000 old b full passed 1\n2001 old a full passed 1\n")
        self.deep("", 0, "build c b a")

    def test_a_full_pass_ends_the_priority_of_a_failure(self):
        self.write(RESULTS, "2000 old a full failed 1\n2001 old a full passed 1\n")
        self.deep("", 0, "build b c a")

    def test_a_failure_cancels_a_pass_from_a_clock_that_was_ahead(self):
        self.deep("a", 0, "build a")
        self.shell(f"sed -i s/^2/9/ {RESULTS}")
        self.deep("a", 1, "build a", mock_a="false")
        self.deep("--status a", 3, "")

    def test_the_callers_cluster_and_a_nested_repository_are_ignored(self):
        self.shell("git init -q nested; touch nested/file")
        self.deep("", 0, "build a b c", UBS_METAD="127.0.0.1:1", mock_a='test -z "$UBS_METAD"')

    def test_a_named_part_runs_again_and_its_failure_cancels_the_pass(self):
        self.deep("a", 0, "build a")
        self.deep("--minutes 9 a b", 0, "build b")
        self.deep("--short a", 1, "build:1 a:1", mock_a="false")
        self.deep("--status a", 3, "")

    def test_a_part_that_does_not_fit_remains(self):
        self.write(RESULTS, "- - a short passed 700\n- - b full passed 700\n")
        self.assertIn("2 remain: 1 measured at 12 min, 1 unmeasured", self.deep("--minutes 10", 3, "build c"))
        self.write(RESULTS, "")
        self.shell("tests/ci/test-deep.sh --minutes 0.01", 3, mock_a="sleep 0.6")
        self.assertNotIn("b full passed", self.results())

    def test_a_shortened_part_is_no_full_pass(self):
        self.deep("--short", 0, "build:1 a:1 b c")
        self.deep("", 0, "build a", CARGO="cargo", DRILL_JOBS="1")

    def test_a_part_with_overrides_is_no_full_pass(self):
        self.deep("a", 0, "build:2 a:2", UBS_SIZE="2", UBS_PROGRAMS="/private")
        self.assertTrue((self.root / RESULTS).read_text().endswith(" UBS_PROGRAMS UBS_SIZE=2\n"))
        self.deep("--status a", 3, "")
        self.assertIn("CARGO", self.deep("", 2, "", CARGO="true"))

    def test_a_skip_of_a_part_or_of_one_of_its_steps_is_no_pass(self):
        steps = ". tests/ci/steps.sh; step one true; skip two 'needs fio'; report"
        output = self.deep("a b", 3, "build a b", mock_a="echo needs root; exit 77", mock_b=steps)
        self.assertRegex(output, r"skipped +a .*: needs root\n +skipped +b .*: two: needs fio")
        self.deep("", 0, "build c a b")

    def test_an_edit_during_a_part_is_no_pass_even_if_it_is_undone(self):
        self.deep("", 3, "build a b c", mock_a="echo > code.rs; : > code.rs", mock_b="echo > README.md", mock_c="touch new.rs")
        self.assertEqual(self.results(), ["a full edited", "b full passed", "c full edited"])

    def test_a_part_that_tests_head_needs_a_committed_tree(self):
        self.write("tests/ci/deep-parts.txt", "install\n")
        self.deep("", 3, "build install")
        self.commit()
        self.deep("", 0, "build install")

    def test_an_interruption_keeps_the_earlier_results(self):
        self.deep("|| exit", 143, "build a b", mock_b=f"{HANG} kill $PPID; wait")
        self.assertEqual(self.results(), ["a full passed", "b full interrupted"])
        self.deep("|| exit", 137, "build c b", mock_b="kill -KILL $PPID")
        self.deep("", 0, "build b")

    def test_a_part_that_hangs_fails_and_its_processes_are_stopped(self):
        self.shell("tests/ci/test-deep.sh --limit-s 1 a", 1, mock_a=f"exec 9> lock.log; flock 9; {HANG} wait")
        self.assertEqual(self.results(), ["a full timeout"])
        self.shell("flock -w 20 lock.log true")

    def test_only_a_pass_of_the_same_length_sets_the_hang_limit(self):
        self.write(RESULTS, "- - a short passed 1\n- - b full passed 100\n- - b full passed 1\n- - c full failed 1\n")
        self.assertEqual(re.findall(r"limit (\d+) s", self.deep("a b c", 0, "build a b c")), ["14400", "2100", "14400"])

    def test_ci_always_runs_its_parts_and_leaves_the_tree_clean(self):
        self.deep("", 0, "build a b c")
        self.commit()
        self.deep("--ci", 0, "build:1 a:1 b", mock_b="exit 77")
        self.deep("--ci c", 1, "build c", mock_c="false")
        self.assertEqual(self.shell("git status --porcelain"), "")

    def test_no_part_runs_after_a_failed_build_or_invalid_input(self):
        self.deep("a", 1, "build", mock_build="false")
        self.deep("a unknown", 2, "")
        self.deep("--minutes 0", 2, "")
        self.shell("rm -rf .git")
        self.assertIn("needs a Git clone", self.deep("", 2, "", GIT_CEILING_DIRECTORIES=str(self.scratch)))
        self.write(RESULTS, "2000 old a full pas\n")
        self.assertIn(f"{RESULTS}:1", self.deep("a", 2, ""))


class Commands(Repository):
    def test_a_filter_that_matches_no_test_fails(self):
        for part in ("vm-smoke", "fuzz"):
            self.assertIn("no test passed", self.shell(f"tests/ci/deep-commands.sh run {part}", 1, CARGO="true"))

    def test_only_a_short_series_uses_the_unoptimized_simulator(self):
        for profile, part, seeds in (("debug", "sim", "24"), ("sim", "sim", "300"), ("sim", "sim-canary", "24")):
            self.write(f"target/{profile}/ubs-sim", f"#!/bin/sh\necho {profile}\n")
            command = f"chmod +x target/*/*; tests/ci/deep-commands.sh run {part}"
            self.assertEqual(self.shell(command, CARGO="true", UBS_SIM_SEEDS=seeds).strip(), profile)

    def test_a_shortened_series_does_not_build_the_optimized_simulator(self):
        self.write("target/debug/ubs-sim", "#!/bin/sh\n")
        output = self.shell("chmod +x target/*/*; tests/ci/test-deep.sh --ci sim", CARGO="echo")
        self.assertIn("build --workspace --bin=ubs-sim", output)
        self.assertNotIn("--profile", output)


class Pages(unittest.TestCase):
    def test_the_hash_covers_the_pages_that_tests_read(self):
        reads = r"(include_str!|read[a-z_]*\(|join\(|\b(grep|sed|awk|cat) ).*docs/"
        lines = subprocess.check_output(["git", "grep", "-hE", reads, "--", "*.rs", "*.sh", "*.py"], cwd=CI.parents[1], text=True)
        pages = set(re.findall(r"docs/\S+?\.md", lines))
        self.assertIn("docs/install.md", pages)
        self.assertEqual([page for page in pages if not is_hashed(page)], [], "extend TESTED_PAGES in tests/ci/deep/tree.py")


if __name__ == "__main__":
    unittest.main()
