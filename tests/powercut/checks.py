"""Checks the volumes, snapshots, replicas and stores after a recovery."""

import time

from ledger import BLOCK, describe, split
from machines import until


def export(run, name):
    done = run.site.run("volume", "export", name, "--to", "-", text=False)
    run.counts["snapshots read"] += 1
    if done.returncode:
        run.fault("snapshot unreadable", f"{name}: {done.stderr}")
    compare(run, name)
    return None if done.returncode else split(done.stdout)


def compare(run, name):
    if name[1] in "23":
        run.counts["comparisons of replicas"] += 1
        if run.options.tears or run.options.damage:  # the repair of one replica may take a minute
            until(lambda: "cannot read it" not in run.site.run("snapshot", "compare", name).stdout, 90, 2)
        if (
            done := run.site.run("snapshot", "compare", name)
        ).returncode and "in sync on one store only" not in done.stderr:
            run.fault("snapshot compare", f"{name}: {done.stdout}{done.stderr}")


def compare_heads(run):
    for volume in [v for v in run.volumes.values() if "s3" in v.name]:
        full = run.holder(volume)
        full.stop("storaged")
        volume.read_all()
        full.start()
        run.wait("a store does not open", run.site.stores_are_online)
        run.wait("health", lambda: healthy(run))
        run.counts["whole reads from an S3 replica"] += 1
    for name in [name + "@head" for name in run.volumes if name[1] in "23"]:
        run.insist("snapshot", "create", name, "--if-not-exists")
        compare(run, name)
        run.insist("snapshot", "rm", name, "--if-exists")


def listed(run):
    return {f"{s['volume']}@{s['name']}": s["state"] for s in run.site.json("snapshot", "ls")["items"]}


def check_new_snapshots(run):
    if run.requested:
        run.wait("a pending snapshot", lambda: "pending" not in listed(run).values())
        for name in sorted(listed(run).keys() & run.requested):
            if image := export(run, name):
                run.snapshots[name] = image
                run.volumes[name.split("@")[0]].check_snapshot(image, run.requested[name])
    run.requested = {}


def check_old_snapshots(run, count):
    for name in run.rng.sample([*run.snapshots], min(count, len(run.snapshots))):
        if (image := export(run, name)) and image != run.snapshots[name]:
            changed = [
                (n, describe(a), describe(b)) for n, (a, b) in enumerate(zip(run.snapshots[name], image)) if a != b
            ]
            run.fault("snapshot changed", f"{name}: {len(changed)} blocks, {changed[:3]}")


def healthy(run):
    if run.options.full:  # such volumes are not healthy, and a resilver may lack space

        def behind():
            return [
                name
                for name in run.volumes
                if not all(s["inSync"] for s in run.site.json("volume", "show", name)["slices"])
            ]

        if not until(lambda: not behind(), 15, 1):
            print("  out of sync:", *behind())
            run.counts["rounds that left a replica out of sync"] += 1
        return True
    states = run.site.json("status")["volumeHealth"]
    return not states["degraded"] + states["unavailable"]


def finish(run):
    site = run.site
    check_old_snapshots(run, len(run.snapshots))
    run.counts["resends to a restarted store"] += site.host.count("resends")
    for volume in run.volumes.values():
        run.detach(volume)
    for server in site.servers:
        server.stop("storaged")
        if (done := site.run("store", "fsck", server.path, "--data")).returncode and not run.options.damage:
            run.fault("fsck", done.stdout + done.stderr)


def collect_guesses(run, cut):
    """Returns the guessed blocks of each volume, and clears the lists as an operator would."""
    site, guessed = run.site, set()
    has_wrong_blocks = any(v.wrong for v in run.volumes.values())
    counted = sum(s.count("blocks_guessed") for s in site.servers)
    if counted and run.options.no_guesses:
        run.fault("guess", f"the stores count {counted} guessed blocks")
    if counted or has_wrong_blocks:  # a guess reaches metad with a later report
        time.sleep(18 if run.options.tears and has_wrong_blocks else 2)
    for name in {v["name"] for v in site.json("volume", "ls")["items"] if v["guessedBytes"]} & run.volumes.keys():
        guesses = site.json("volume", "guesses", name)
        if run.options.no_guesses:
            run.fault("guess", f"{name} lists {guesses['guessedBytes']} bytes")
        run.note(cut, run.volumes[name], "left guesses")
        run.note(cut, run.volumes[name], "blocks listed", guesses["guessedBytes"] // BLOCK)
        for part in guesses["ranges"]:
            guessed |= {(name, (part["offsetBytes"] + at) // BLOCK) for at in range(0, part["lengthBytes"], BLOCK)}
        site.run("volume", "guesses", name, "--clear", guesses["revision"])
    return guessed


def report_wrong_reads(run, cut, volume, guessed):
    """A wrong block is legal only if the disks were damaged and the block is listed as guessed."""
    wrong = {block: (data, legal) for block, data, legal in volume.wrong}
    if run.options.tears or run.options.damage:
        for block in [b for b in wrong if (volume.name, b) in guessed and wrong[b][0]]:
            run.note(cut, volume, "wrong blocks that were listed as guessed")
            del wrong[block]
    if wrong:
        examples = [
            f"block {b} is {describe(data)}, not {[describe(v.data) for v in legal]}"
            for b, (data, legal) in wrong.items()
        ]
        kind = "wrong data" if any(data for data, _ in wrong.values()) else "failed reads"
        run.fault(kind, f"{volume.name}: {len(wrong)} blocks; {examples[:3]}")


def end_round(run, cut):
    site = run.site
    guessed = collect_guesses(run, cut)
    if run.options.no_guesses:
        run.wait("the health is not ok", lambda: site.json("status")["health"] == "ok")
    for volume in run.volumes.values():
        run.note(cut, volume, "crashes")
        report_wrong_reads(run, cut, volume, guessed)
        errors = [what for what in volume.counts if what.startswith("requests with error")]
        may_fail = run.options.full or run.options.tears or run.options.damage or site.runs_old_release
        if errors and cut.startswith("server") and not may_fail:
            run.fault("request failed", f"{volume.name}: {', '.join(errors)}")
        run.counts.update(volume.counts)
        volume.counts.clear()
        volume.wrong.clear()
        volume.forget()
    if alarms := sum(s.count("(?:blocks_rotten|rotten|unreadable|checksum_blocks_damaged)") for s in site.servers):
        print(f"  the stores count {alarms} corrupt blocks")
        run.counts["rounds after which a store counted corrupt blocks"] += 1
