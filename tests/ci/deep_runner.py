"""Run the deep tests that have not passed on this tree, and record the results in tests/ci/deep-results.txt."""

from __future__ import annotations

import argparse
import math
import os
import subprocess
import sys
import time
from pathlib import Path

from deep import process, settings
from deep.records import FAILURES, History, Record
from deep.tree import Tree, has_uncommitted_changes

COMMANDS = "tests/ci/deep-commands.sh"
EXIT_FAILED, EXIT_USAGE, EXIT_INCOMPLETE = 1, 2, 3
MINUTE, HOUR = 60, 3600
# These parts test the commit HEAD instead of the working tree.
TESTS_HEAD = ("install",)


def number(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"{text} is not a positive number")
    return float(text)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="tests/ci/test-deep.sh",
        description=__doc__,
        epilog="Exit codes: 0 all selected parts passed, 1 a part or the build failed, 2 invalid input, 3 parts remain.",
        allow_abbrev=False,
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help="run these parts; without --minutes, even if they passed")
    parser.add_argument("--short", action="store_true", help="shorten the parts")
    parser.add_argument("--limit-s", type=number, metavar="S", help="fail a part after this many seconds")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--minutes", type=number, metavar="N", help="start only the remaining parts that fit into this time")
    mode.add_argument("--status", action="store_true", help="print what has passed and what remains")
    mode.add_argument(
        "--keep", metavar="TREE", help="count the named parts' passes on an earlier tree, because no later change can affect them"
    )
    mode.add_argument("--list", action="store_true", help="print the names of all parts")
    mode.add_argument(
        "--ci", action="store_true", help="run the parts (default: those of selection.sh) shortened, allow skips, record nothing"
    )
    options = parser.parse_intermixed_args()
    if options.ci and not options.parts:
        parser.error("use --ci alone, or name the parts")
    if options.keep is not None and (options.short or not options.parts):
        parser.error("--keep needs the names of the parts that no later change can affect, and no --short")
    return options


class Runner:
    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.table = settings.read_parts()
        self.selected: list[str] = list(dict.fromkeys(options.parts or self.table))
        for part in self.selected:
            if part not in self.table:
                raise ValueError(f"there is no part {part}; use one of: {' '.join(self.table)}")
        self.history = History()
        self.deadline: float = time.monotonic() + (options.minutes or math.inf) * MINUTE

    def length(self, part: str) -> str:
        return "short" if (self.options.short or self.options.ci) and self.table[part] else "full"

    def shortening(self, part: str) -> dict[str, str]:
        return self.table[part] if self.length(part) == "short" else {}

    def remaining(self, tree: str) -> list[str]:
        parts = [part for part in self.selected if not self.history.valid_pass(part, tree, self.length(part))]
        return self.history.by_urgency(parts)

    def fits(self, part: str) -> bool:
        # A full run takes at least as long as a short one.
        durations = self.history.durations(part, self.length(part)) or self.history.durations(part, "short") or [0]
        return time.monotonic() + durations[-1] < self.deadline

    def hang_limit(self, part: str) -> int:
        if self.options.limit_s:
            return math.ceil(float(self.options.limit_s))
        if self.options.ci:
            return 15 * MINUTE
        if settings.overrides():
            return 24 * HOUR
        durations = self.history.durations(part, self.length(part))
        # The margin covers downloads and builds that were cached when the part was measured.
        return 3 * max(durations) + 30 * MINUTE if durations else 4 * HOUR

    def execute(self, part: str, stop: process.Interruption) -> tuple[str, str, int]:
        """Runs a part, and returns its result, the reason and the seconds."""
        shortened = self.shortening(part)
        limit = self.hang_limit(part)
        print(f"\n== {part} (limit {limit} s)", *(f"{name}={value}" for name, value in shortened.items()))
        log = Path(os.environ.get("CARGO_TARGET_DIR") or "target", "deep", f"{part}.log")
        began = time.monotonic()
        result, reason = process.run([COMMANDS, "run", part], shortened, limit, log, stop)
        return result, reason, math.ceil(time.monotonic() - began)

    def execute_and_record(self, part: str, stop: process.Interruption) -> tuple[str, str, int]:
        tree = Tree()
        tests_other_tree = part in TESTS_HEAD and has_uncommitted_changes()
        result, reason, seconds = self.execute(part, stop)
        if result == "passed" and tests_other_tree:
            result, reason = "edited", "the part tests HEAD; commit your changes"
        if result == "passed" and (edited := tree.edited_files()):
            result, reason = "edited", f"files changed during the part, such as {', '.join(edited[:3])}"
        overrides = " ".join(settings.overrides())
        length = "custom" if overrides else self.length(part)
        if result == "passed" and length != "full":
            reason = f"not a full pass, because of {overrides or '--short'}"
        Record(self.history.next_time(part), tree.hash, part, length, result, seconds, overrides).save()
        self.history = History()
        return result, reason, seconds

    def build(self, parts: list[str]) -> bool:
        # A shortened part may need a cheaper build.
        shortened = {name: value for part in parts for name, value in self.shortening(part).items()}
        print("== build")
        return subprocess.run([COMMANDS, "build", *parts], env=os.environ | shortened, check=False).returncode == 0

    def run(self, parts: list[str]) -> int:
        """Builds once, runs those of the parts that fit, and returns the exit code for those."""
        parts = [part for part in parts if self.fits(part)]
        if not parts:
            return 0
        if not self.build(parts):
            print("test-deep: the build failed, so no part ran", file=sys.stderr)
            return EXIT_FAILED
        stop = process.Interruption()
        execute = self.execute if self.options.ci else self.execute_and_record
        outcomes = {part: execute(part, stop) for part in parts if not stop.signal and self.fits(part)}
        results = [result for result, _, _ in outcomes.values()]
        print(f"\n-- {len(results)} ran, {results.count('passed')} passed")
        for part, (result, reason, seconds) in outcomes.items():
            print(f"   {'FAILED' if result in FAILURES else result:11} {part} ({seconds} s){': ' if reason else ''}{reason}")
        if stop.signal:
            return 128 + stop.signal
        if any(result in FAILURES for result in results):
            return EXIT_FAILED
        return 0 if self.options.ci or set(results) <= {"passed"} else EXIT_INCOMPLETE

    def describe(self, part: str, tree: str) -> str:
        """Formats a part's duration, its last run, and its failures on the tree."""
        durations = self.history.durations(part, self.length(part))
        text = f"{part:44} {f'{durations[-1]} s' if durations else 'unmeasured':>10}"
        runs = [record for record in self.history.runs() if record.part == part and record.tree != "-"]
        if runs:
            last = runs[-1]
            text += f"  last run: {last.result}, {last.length}, on {'this tree' if last.tree == tree else last.tree}"
        failures = sum(record.tree == tree and record.result in FAILURES for record in runs)
        return f"{text}; failures on this tree: {failures}" if failures else text

    def status(self) -> int:
        tree = Tree().hash
        remaining = self.remaining(tree)
        passes = [found for part in self.selected if (found := self.history.valid_pass(part, tree, self.length(part)))]
        print(f"\n-- tree {tree}{', shortened parts' if self.options.short else ''}")
        for result, part in [(found.result, found.part) for found in passes] + [("remains", part) for part in remaining]:
            print(f"   {result:11} {self.describe(part, tree)}")
        kept = sum(found.result == "kept" for found in passes)
        print(f"-- {len(passes) - kept} of {len(self.selected)} parts have passed on this tree")
        if kept:
            print(f"-- {kept} are kept from earlier trees")
        if not remaining:
            return 0
        measured = [times[-1] for part in remaining if (times := self.history.durations(part, self.length(part)))]
        minutes = math.ceil(sum(measured) / MINUTE)
        print(f"-- {len(remaining)} remain: {len(measured)} measured at {minutes} min, {len(remaining) - len(measured)} unmeasured")
        return EXIT_INCOMPLETE

    def keep(self, earlier: str) -> int:
        """Keeps the passes of all selected parts that remain, or of none."""
        tree = Tree().hash
        for record in [self.history.kept_pass(part, earlier, tree) for part in self.remaining(tree)]:
            record.save()
        self.history = History()
        return self.status()

    def resume(self) -> int:
        if overrides := settings.overrides():
            raise ValueError(f"no pass would count with {' '.join(overrides)}; unset that, or name parts without --minutes")
        run_code = self.run(self.remaining(Tree().hash))
        status_code = self.status()
        return run_code or status_code


def main() -> int:
    options = parse_arguments()
    if options.list:
        print("\n".join(settings.read_parts()))
        return 0
    # No part may reach the caller's own cluster.
    os.environ.pop("UBS_METAD", None)
    runner = Runner(options)
    if options.status:
        return runner.status()
    if options.keep is not None:
        return runner.keep(options.keep)
    return runner.run(runner.selected) if options.parts and not options.minutes else runner.resume()


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (OSError, ValueError) as error:
        print(f"test-deep: {error}", file=sys.stderr)
        sys.exit(EXIT_USAGE)
    except KeyboardInterrupt:
        sys.exit(130)
