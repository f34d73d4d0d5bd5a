"""The cluster of a test run, its volumes and snapshots, and the faults that were found."""

import random
import time

from ledger import BLOCK, ZERO, Volume
from machines import KINDS, MIB, Site, until


class Stuck(Exception):
    """A step has exceeded --timeout."""


class Run:
    def __init__(self, options):
        self.options, self.rng, self.faults = options, random.Random(options.seed), 0
        self.site = site = Site(options)
        self.counts, self.volumes, self.snapshots, self.requested, self.guessed = site.counts, {}, {}, {}, set()
        self.flush_every = 5
        site.ctl("cluster", "limits", "--overcommit-percent", 1000)
        if "s3" in options.volumes:
            site.add_bucket()
        for n, kind in enumerate(options.volumes):
            # The checks read the number of replicas from the name. The name of a clone begins with "c".
            name, blocks = f"r{kind}{chr(97 + n)}", options.volume_mib * MIB // BLOCK
            shape = ["--replicas", 1, "--s3-replica", "b"] if kind == "s3" else ["--replicas", kind]
            shape += ["--stride", options.servers, "--shard", "4MiB"] * (options.servers > 3 and kind != "s3")
            shape += ["--durable-checksums", "on"] if options.no_guesses else []
            site.ctl("volume", "create", name, "--size", blocks * BLOCK, *shape, "--wait", "--timeout", 120)
            self.volumes[name] = Volume(site, name, [ZERO] * blocks)
            self.attach(self.volumes[name])
            self.volumes[name].fill(self.rng, 0, blocks if options.database else blocks // 2)
        if options.device.startswith("ignores"):  # only now, so that the stores are likely to open
            time.sleep(3)
            for server in site.servers:
                site.disk("kind", server.disks[1], KINDS[options.device])

    def fault(self, kind, text):
        self.faults += 1
        self.counts["FAULT: " + kind] += 1
        print(f"  FAULT {kind}: {text}", flush=True)

    def note(self, cut, volume, what, count=1):
        self.counts[f"{cut}, {volume.name[1:-1]} replicas: {what}"] += count
        if what != "crashes":
            print(f"  {volume.name}: {what} ({count})")

    def wait(self, what, condition):
        if not until(lambda: self.restart_dead() or condition(), self.options.timeout, 0.2):
            raise Stuck(what)

    def restart_dead(self):
        for machine in self.site.machines:
            for program, process in list(machine.processes.items()):
                if machine.on and process.poll() is not None:
                    self.fault("daemon ended", f"{program} on {machine.name}, with {process.returncode}")
                    machine.start()

    def insist(self, *words):
        self.wait(words, lambda: not self.site.run(*words).returncode)

    def attach(self, volume):
        self.insist("volume", "attach", volume.name, "--on", "host", "--via", "nbd", "--wait")
        self.wait("export of " + volume.name, volume.connect)

    def detach(self, volume):
        volume.stop()
        volume.close()
        self.insist("volume", "detach", volume.name, "--wait")

    def load(self, volume):
        o = self.options
        volume.start(self.rng.random(), o.rate, self.flush_every, o.database)

    def holder(self, volume):
        name = next(s["server"] for s in self.site.json("volume", "show", volume.name)["slices"] if not s["s3"])
        return next(s for s in self.site.servers if s.name == name)
