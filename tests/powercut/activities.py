"""What the operator does while the power fails.

Each activity gets a random volume and an unused name. It returns the ubsctl command that the cut interrupts, and a
function to call after the recovery. Either may be None.
"""

import time

import checks
import outages
from ledger import BLOCK, ZERO, Volume, tick
from machines import MIB, sh

NOTHING = None, None


def repeated_afterwards(run, *command):
    return command, lambda: run.insist(*command)


def clone_of(run):
    return next((v for v in run.volumes.values() if v.name.startswith("c")), None)


def create_snapshots(run, volumes, new):
    names = [f"{name}@{new}" for name in volumes]
    run.requested |= dict.fromkeys(names, tick())
    return ["snapshot", "create", *names, "--no-wait"], None


def delete_snapshots(run, names):
    run.snapshots = {name: image for name, image in run.snapshots.items() if name not in names}
    return repeated_afterwards(run, "snapshot", "rm", "--if-exists", *names)


def snapshot(run, volume, new):
    return create_snapshots(run, run.volumes if run.rng.random() < 0.5 else [volume.name], new)


def checkpoint(run, _volume, new):
    """First writes after a snapshot fill the journal quickly."""
    return create_snapshots(run, run.volumes, new)


def pack(run, volume, new):
    """The load ends, so the only writes of data are the store's own copies."""

    def request(suffix):
        run.requested[f"{volume.name}@{new}{suffix}"] = tick()
        return ["snapshot", "create", f"{volume.name}@{new}{suffix}", "--if-not-exists"]

    for suffix in "ab":
        run.insist(*request(suffix))
        time.sleep(0.6)
    for each in run.volumes.values():
        each.stop()
    return request("c"), None


def merge(run, volume, new):
    command, _ = pack(run, volume, new)
    run.insist(*command)
    time.sleep(0.6)
    return delete_snapshots(run, [f"{volume.name}@{new}a", *(name for name in run.snapshots if run.rng.random() < 0.4)])


def delete(run, volume, new):
    if not run.snapshots:
        return snapshot(run, volume, new)
    return delete_snapshots(run, run.rng.sample([*run.snapshots], min(3, len(run.snapshots))))


def clone(run, volume, new):
    """Creates a clone, or deletes the one that exists."""
    if not run.snapshots:
        return snapshot(run, volume, new)
    if existing := clone_of(run):
        run.detach(run.volumes.pop(existing.name))
        run.snapshots = {name: image for name, image in run.snapshots.items() if not name.startswith("c")}
        return repeated_afterwards(
            run, "volume", "delete", existing.name, "--yes", "--now", "--with-snapshots", "--if-exists"
        )
    origin = run.rng.choice([*run.snapshots])
    name = f"c{origin[1:].split('@')[0][:-1]}x"
    command = ["snapshot", "clone", origin, name, "--if-not-exists"]

    def attach():
        run.insist(*command, "--wait")
        run.volumes[name] = Volume(run.site, name, run.snapshots[origin])
        run.attach(run.volumes[name])

    return command, attach


def flatten(run, _volume, _new):
    existing = clone_of(run)
    return (["volume", "flatten", existing.name], None) if existing else NOTHING


def rollback(run, volume, new):
    if not run.snapshots:
        return snapshot(run, volume, new)
    target = run.rng.choice([*run.snapshots])
    volume = run.volumes[target.split("@")[0]]
    run.detach(volume)
    run.requested[f"{volume.name}@{new}"] = tick()

    def resume():
        run.attach(volume)
        checks.check_new_snapshots(run)
        if f"{volume.name}@{new}" in run.snapshots:
            blocks = len(volume.history)
            volume.reset((run.snapshots[target] + [ZERO] * blocks)[:blocks])

    return ["snapshot", "rollback", target, "--keep-as", new, "--yes"], resume


def detach(run, volume, _new):
    volume.stop()
    volume.close()
    volume.lose_cache()

    def attach_again():
        run.detach(volume)
        run.attach(volume)

    return ["volume", "detach", volume.name], attach_again


def grow_volume(_run, volume, _new):
    return ["volume", "grow", volume.name, "--size", len(volume.history) * BLOCK + MIB], None


def grow_store(run, _volume, _new):
    server = run.rng.choice(run.site.servers)
    server.mib += 20
    run.site.disk("size", server.disks[1], server.mib * MIB)
    if server.path.startswith("/dev"):
        sh("losetup", "-c", server.path)
    return ["store", "grow", run.site.store_of(server)], None


def replicas(run, volume, _new):
    if volume.name[:2] not in ("r1", "r2") or clone_of(run):
        return NOTHING
    command, count = ["volume", "set", volume.name, "--replicas"], int(volume.name[1])
    return [*command, count + 1], lambda: run.insist(*command, count, "--wait")


def backup(_run, volume, _new):
    return (["backup", "create", volume.name, "--bucket", "b"], None) if "s3" in volume.name else NOTHING


def resilver(run, _volume, _new):
    server = run.rng.choice(run.site.servers)
    run.site.cut([server])
    server.processes["storaged"].kill()
    time.sleep(run.rng.uniform(1, 2))
    outages.boot(run, [server])
    time.sleep(run.rng.uniform(0, 1))
    return NOTHING


def replace(run, volume, _new):
    """Every volume must have a second replica."""
    if "s3" in volume.name:
        run.insist("backup", "create", volume.name, "--bucket", "b")
        time.sleep(2)
    server = run.holder(volume)
    run.site.cut([server])
    outages.boot_with_new_disk(run, server)
    time.sleep(run.rng.uniform(0, 2))
    return NOTHING


def finish_upgrade(run, _volume, _new):
    return repeated_afterwards(run, "upgrade", "finish")


ACTIVITIES = {"none": lambda *_: NOTHING} | {
    activity.__name__.replace("_", "-"): activity
    for activity in (
        snapshot,
        checkpoint,
        pack,
        merge,
        delete,
        clone,
        flatten,
        rollback,
        detach,
        grow_volume,
        grow_store,
        replicas,
        backup,
        resilver,
        replace,
        finish_upgrade,
    )
}
