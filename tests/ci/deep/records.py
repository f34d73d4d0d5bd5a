"""Reads and appends to the file of results."""

from __future__ import annotations

import re
import time
from pathlib import Path
from typing import NamedTuple

RESULTS = Path("tests/ci/deep-results.txt")
FAILURES = ("failed", "timeout")
PASSES = ("passed", "kept")
LINE = re.compile(
    r"(\S+) +(\S+) +(\S+) +(full|short|custom) +(passed|failed|timeout|skipped|interrupted|edited|kept) +(\d+)(?: +(.*))?"
)


class Record(NamedTuple):
    """One run of a part, or a pass that was `kept` from the tree that its settings name."""

    ended: str
    tree: str
    part: str
    length: str
    result: str
    seconds: int
    settings: str

    def save(self) -> None:
        line = f"{self.ended} {self.tree} {self.part:44} {self.length:6} {self.result:11} {self.seconds:7} {self.settings}"
        with RESULTS.open("a") as file:
            file.write(line.rstrip() + "\n")


class History:
    """All recorded runs."""

    def __init__(self) -> None:
        self.records: list[Record] = []
        for number, line in enumerate(RESULTS.read_text().splitlines(), 1):
            if not line or line.startswith("#"):
                continue
            match = LINE.fullmatch(line)
            if not match:
                raise ValueError(f"{RESULTS}:{number}: '{line}' is not a record; correct or delete the line")
            ended, tree, part, length, result, seconds, settings = match.groups("")
            self.records.append(Record(ended, tree, part, length, result, int(seconds), settings))
        # A merge of two branches leaves the lines out of order.
        self.records.sort(key=lambda record: record.ended)

    def of(self, part: str) -> list[Record]:
        return [record for record in self.records if record.part == part]

    def runs(self) -> list[Record]:
        return [record for record in self.records if record.result != "kept"]

    def next_time(self, part: str) -> str:
        """Returns the time for a new record. A pass from a machine whose clock was ahead must not hide that record."""
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        return max([now, *(record.ended for record in self.of(part))])

    def valid_pass(self, part: str, tree: str, length: str) -> Record | None:
        """Returns the part's last pass on the tree at this length or in full, unless it has failed there since."""
        for record in reversed(self.of(part)):
            if record.tree == tree and record.result in FAILURES:
                return None
            if record.tree == tree and record.result in PASSES and record.length in (length, "full"):
                return record
        return None

    def kept_pass(self, part: str, earlier: str, tree: str) -> Record:
        """Returns the record that makes a full pass on an earlier tree count for this one."""
        found = self.valid_pass(part, earlier, "full") if earlier != "-" else None
        if not found:
            raise ValueError(f"{part} has no full pass on the tree {earlier}; check the tree in {RESULTS}, or run the part")
        if found.result == "kept":
            return self.kept_pass(part, found.settings, tree)
        records = self.of(part)
        for at, record in enumerate(records):
            if record.result in FAILURES and (record.tree == tree or at > records.index(found)):
                raise ValueError(f"{part} has failed on the tree {record.tree}, so its pass cannot be kept; run the part")
        return Record(self.next_time(part), tree, part, "full", "kept", 0, earlier)

    def durations(self, part: str, length: str) -> list[int]:
        """Returns the seconds of the part's passes on all trees, oldest first."""
        return [record.seconds for record in self.of(part) if (record.result, record.length) == ("passed", length)]

    def by_urgency(self, parts: list[str]) -> list[str]:
        """Puts the most recently failed parts first, and then those that have not run for the longest time."""
        failed: dict[str, int] = {}
        for at, record in enumerate(self.runs(), 1):
            if record.result in FAILURES:
                failed[record.part] = at
            elif (record.result, record.length) == ("passed", "full"):
                failed.pop(record.part, None)
        ran = {record.part: at for at, record in enumerate(self.runs(), 1)}
        return sorted(parts, key=lambda part: (-failed.get(part, 0), ran.get(part, 0)))
