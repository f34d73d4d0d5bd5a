#!/usr/bin/env python3
"""Compares samples of count.py with the recorded instruction counts and with fixed limits. run.sh takes the samples."""
from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from statistics import median

RECORDED = Path(__file__).resolve().with_name("recorded.json")
SIDES, LOADS = ("ours3", "ours3-tls"), ("r1", "r32", "w1", "w32")
REGRESSION_MAX = 1.03
IDLE_VOLUMES_MAX = 1.05
# These follow from the options in run.sh and from the load `cat`.
ROUND_TRIP_US, BUFFERED_READ_KIB = 20_000, 128
KIB_PER_ROUND_TRIP_MIN = 768


class Samples:
    def __init__(self, folder: Path) -> None:
        self.rows = [json.loads(line) for line in (folder / "samples.jsonl").read_text().splitlines()]

    def median(self, side: str, load: str, figure: str) -> float:
        values: list[float] = [row["figures"][figure] for row in self.rows if (row["side"], row["load"]) == (side, load)]
        if not values:
            sys.exit(f"there is no sample of {load} on {side}")
        return median(values)

    def counts(self) -> dict[str, int]:
        return {f"{side} {load}": round(self.median(side, load, "total")) for side in SIDES for load in LOADS}


def verdicts(samples: Samples, recorded: dict[str, int]) -> Iterator[tuple[bool, str]]:
    """Yields whether each check passes, and its figures."""
    for case, count in samples.counts().items():
        ratio = count / recorded[case]
        yield ratio <= REGRESSION_MAX, f"{case}: {count} instructions, {ratio:.3f} of the recorded count; at most {REGRESSION_MAX}"
    ratio = samples.median("ours1+idle", "r1", "client") / samples.median("ours1", "r1", "client")
    yield ratio <= IDLE_VOLUMES_MAX, f"beside idle volumes, a read costs clientd {ratio:.3f} as much; at most {IDLE_VOLUMES_MAX}"
    for side in ("ours1", "ours1-nbd"):
        kib = BUFFERED_READ_KIB * ROUND_TRIP_US / samples.median(side, "cat", "wait_us")
        yield kib >= KIB_PER_ROUND_TRIP_MIN, f"{side}: a reader gets {kib:.0f} KiB per round trip; at least {KIB_PER_ROUND_TRIP_MIN}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("samples", type=Path, help="the output folder of count.py")
    parser.add_argument("--build", required=True, help="the versions of the compiler and the kernel")
    parser.add_argument("--record", action="store_true", help="replace the recorded counts first")
    args = parser.parse_args()
    samples = Samples(args.samples)
    if args.record:
        RECORDED.write_text(json.dumps({"build": args.build, "counts": samples.counts()}, indent=2) + "\n")
    recorded = json.loads(RECORDED.read_text())
    results = list(verdicts(samples, recorded["counts"]))
    for passes, text in results:
        print(f"{'ok' if passes else 'FAILED':7}{text}")
    if recorded["build"] != args.build:
        print(f"The counts were recorded with {recorded['build']}, and this run used {args.build}.")
    return 0 if all(passes for passes, _ in results) else 1


if __name__ == "__main__":
    sys.exit(main())
