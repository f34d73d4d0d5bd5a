"""Cuts the power of machines, and boots them again."""

import time
from functools import partial

from cluster import Stuck
from ledger import BLOCK, FLUSH
from machines import MIB, sh

CUTS = ["site", "rolling", "twice", "servers", "servers-twice", "server", "host", "node", "site-and-disk"]
# The magic of a structure on a store, and how many of its writes may pass before the cut.
STRUCTURES = {"any": 200, "UBSJ": 30, "UBSP": 6, "UBSC": 3, "UBSD": 2, "UBSX": 1, "UBSSTORE": 3}
CHECKPOINT = [*STRUCTURES][2:]


def boot_with_new_disk(run, server):
    def replace():
        sh("fallocate", "--punch-hole", "--length", server.mib * MIB, server.path)
        run.insist("store", "replace", run.site.store_of(server), server.path, "--yes", "--server", server.name)

    server.boot(before_start=replace)
    run.counts["disks replaced"] += 1


def damage_store(run, server):
    verb, structure = run.rng.choice(["flip", "bad"]), run.rng.choice(["DATA:r2", "DATA:r3", *list(STRUCTURES)[1:]])
    if offsets := server.find(structure):
        run.site.disk(verb, server.disks[1], run.rng.choice(offsets) + run.rng.randrange(BLOCK))
        run.counts["damaged " + structure] += 1
        print(f"  {verb} {structure} on {server.name}")


def boot(run, machines, damage=False):
    for machine in run.rng.sample(machines, len(machines)):
        hurt = damage and machine in run.site.servers
        damage &= not hurt
        machine.boot(
            run.rng.choice([0, 20, 50, 50, 80, 100]),
            run.options.tears,
            partial(damage_store, run, machine) if hurt else None,
        )
        time.sleep(run.rng.choices([0, 0.3, 4.5], [16, 3, 1])[0])


def outage(run, cut, structure, upgrade):
    """Returns the machines that lost power. With `upgrade`, they boot the programs under test."""
    site, rng = run.site, run.rng
    one = [run.holder(rng.choice([*run.volumes.values()])) if cut == "site-and-disk" else rng.choice(site.servers)]
    victims = {"servers": site.servers, "server": one, "host": [site.host], "node": one + [site.host]}.get(
        cut.removesuffix("-twice"), site.machines
    )
    if cut == "rolling":  # power supplies and batteries last for different times
        for machine in rng.sample(victims, len(victims)):
            site.cut([machine])
            time.sleep(rng.choices([0.02, 0.4, 4], [6, 3, 1])[0])
    elif site.cut(
        victims, structure, rng.randint(1, STRUCTURES.get(structure, 50)), 12 if structure in CHECKPOINT else 3
    ):
        run.counts["cuts during a write of " + structure] += 1
    if upgrade:
        site.use_programs(None)
        run.counts["stores that the old release left crashed"] += len(site.servers)
    time.sleep(rng.choice([0, 1, 4]) if cut == "server" else 0)
    boot(run, [m for m in victims if cut != "site-and-disk" or m not in one], run.options.damage)
    if cut == "site-and-disk":
        boot_with_new_disk(run, *one)
    if cut.endswith("twice"):
        site.cut(victims, "any", rng.randint(1, 30), 3)
        boot(run, victims)
    return victims


def reconnect(run, volume, cut, victims):
    """Lets an application that has died continue, while the recovery still runs."""
    if volume.hung:
        raise Stuck("a request to " + volume.name)
    if run.site.host in victims:
        volume.lose_cache()
        run.wait("export of " + volume.name, volume.connect)
    elif volume.crashed or volume.nbd.call(FLUSH):
        if run.site.runs_old_release:  # release 0.4 does not resend unflushed writes
            run.note(cut, volume, "needed a manual detach and attach")
        else:
            run.fault("device failed", f"{volume.name} needs a new attach, although its host has survived")
        volume.lose_cache()
        run.detach(volume)
        run.attach(volume)
