#!/usr/bin/env -S python3 -B
"""Cuts the power of a real cluster under load, round after round, and checks the guarantees of docs/guarantees.md.

The exit code is 1 if the cluster had a fault, and 2 if the test itself failed.
"""

import argparse
import random
import re
import sys
import threading
import time
import traceback
from pathlib import Path

import checks
import outages
from activities import ACTIVITIES
from cluster import Run, Stuck
from machines import KINDS

DEFAULT_CUTS = "site,rolling,twice,servers,server,host,node"
DEFAULT_ACTIVITIES = (
    "none,checkpoint,checkpoint,snapshot,pack,merge,delete,clone,flatten,rollback,resilver,"
    "grow-volume,grow-store,replicas,detach"
)
UPGRADE_ROUND = 2


def some_of(known):
    def parse(text):
        for word in text.split(","):
            if word not in known:
                raise argparse.ArgumentTypeError(f"'{word}' is unknown; use {', '.join(known)}")
        return text.split(",")

    return parse


def arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    add = parser.add_argument
    add("--seed", type=int, default=1, help="fixes the choices, but not the timing of the daemons")
    add("--rounds", type=int, default=10, help="number of rounds")
    add(
        "--volumes",
        type=some_of(["1", "2", "3", "s3"]),
        default="1,2,3",
        help="replicas of each volume; s3 is one replica and an S3 replica",
    )
    add("--cuts", type=some_of(outages.CUTS), default=DEFAULT_CUTS, help="what loses power; also servers-twice and site-and-disk")
    add(
        "--activities",
        type=some_of(ACTIVITIES),
        default=DEFAULT_ACTIVITIES,
        help="what happens meanwhile; also backup and replace",
    )
    add("--device", choices=KINDS, default="file", help="the store disks; those that ignore something must fail")
    add("--tears", type=int, default=0, help="cached blocks per disk that a cut tears at 512 bytes")
    add(
        "--damage",
        action="store_true",
        help="one crashed store per round also gets a flipped bit or an unreadable block",
    )
    add("--database", action="store_true", help="only overwrite 8 KiB pages and a log, flush, and cut at a random time")
    add("--rate", type=int, default=200, help="requests per second and volume")
    add("--flush-us", type=int, default=1000, help="mean time of a disk's flush")
    add("--servers", type=int, default=3, help="storage servers")
    add("--metads", type=int, choices=(1, 3), default=1, help="one has its own machine, and three run on the servers")
    add("--volume-mib", type=int, default=8, help="size of each volume")
    add("--store-mib", type=int, default=384, help="size of each store")
    add("--full", action="store_true", help="expect full stores; use with --store-mib 64")
    add("--timeout", type=int, default=120, help="seconds after which a step of the recovery counts as stuck")
    add("--logs", required=True, help="directory for the daemons' logs")
    add("--secure", action="store_true", help="require authentication, and encrypt the data")
    add("--no-guesses", action="store_true", help="use durable checksums, and require no guess and the health ok")
    add(
        "--old-programs",
        metavar="DIRECTORY",
        help="run this release until the whole site loses power in round 2, and finish the upgrade in round 3",
    )
    options = parser.parse_args()
    least = UPGRADE_ROUND + 1 if options.old_programs else 1
    if options.rounds < least:
        parser.error(f"--rounds is {options.rounds}; use at least {least}")
    return options


def play_round(run, number):
    run.rng = rng = random.Random(f"{run.options.seed}/{number}")
    site, cut, activity = run.site, rng.choice(run.options.cuts), rng.choice(run.options.activities)
    activity = "delete" if len(run.snapshots) > 6 * len(run.options.volumes) else activity
    upgrade = bool(run.options.old_programs) and number == UPGRADE_ROUND
    if upgrade:
        cut = "site"
    if run.options.old_programs and number == UPGRADE_ROUND + 1:
        activity = "finish-upgrade"
    structure = (
        None
        if run.options.database
        else rng.choice(outages.CHECKPOINT if activity == "checkpoint" else ["any", "any", "UBSJ"])
    )
    structure = "DATA" if activity in ("pack", "merge") else structure
    run.flush_every = (
        5 if run.options.database else 2 if activity == "checkpoint" else rng.choice([2, 5, 20, 100, 1000])
    )
    print(time.strftime("%T", time.gmtime()), f"round {number}: cut {cut}, activity {activity}", flush=True)
    for volume in run.volumes.values():
        run.load(volume)
    time.sleep(rng.uniform(0.2, 1.2) + run.options.database)
    command, afterwards = ACTIVITIES[activity](run, rng.choice([*run.volumes.values()]), f"n{number}")
    operator = threading.Thread(target=lambda: command and site.run(*command), daemon=True)
    operator.start()
    operator.join(0 if structure == "DATA" else rng.choice([0.02, 1, 1]))
    victims = outages.outage(run, cut, structure, upgrade)
    booted = time.time()
    run.wait("a store does not open", site.stores_are_online)
    for volume in [v for v in run.volumes.values() if v.nbd]:
        volume.stop()
        outages.reconnect(run, volume, cut, victims)
        if rng.random() < 0.5 and not run.options.database:
            run.load(volume)
            time.sleep(0.2)
            volume.stop()
        if rng.random() < 0.5:
            volume.read_all()
    operator.join()
    if afterwards:
        afterwards()
    run.wait("health", lambda: checks.healthy(run))
    print(f"  healthy {time.time() - booted:.1f} s after the last boot")
    checks.check_new_snapshots(run)
    checks.check_old_snapshots(run, 1)
    for volume in run.volumes.values():
        volume.read_all()
    if rng.random() < 0.4 and not run.options.database:
        checks.compare_heads(run)
    checks.end_round(run, cut)
    run.counts.update(["rounds", "activity " + activity])


def main():
    options = arguments()
    run = Run(options)
    try:
        for number in range(1, options.rounds + 1):
            if run.faults < 5:
                play_round(run, number)
        checks.finish(run)
    except (Stuck, TimeoutError) as what:
        run.fault("stuck", what)
        for words in ["status"], ["store", "ls"], ["volume", "explain", *run.volumes]:
            print(run.site.run(*words).stdout)
    finally:
        for path in Path(options.logs).glob("*.log"):
            for line in re.findall(r".*panicked.*\n.*", path.read_text(errors="replace"))[:3]:
                run.fault("panic", f"{path}: {line}")
        for what, count in sorted(run.counts.items()):
            print(f"{count:10} {what}")
    print(f"FAILED: {run.faults} faults with seed {options.seed}" if run.faults else "ok")
    return int(run.faults > 0)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Exception:  # noqa: BLE001 (exit code 1 is reserved for faults of the cluster)
        traceback.print_exc()
        sys.exit(2)
