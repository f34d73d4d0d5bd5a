#!/usr/bin/env python3
"""Compares the speed of two releases, with fio over NBD on a development cluster of each.

io        IOPS, CPU time and bytes written of NEW / OLD, with three replicas
recovery  IOPS of NEW after a crash under load / before it
open      the time to open a sparse store of 4 TiB after a crash
"""

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import Any

MIB, GIB, TIB = 1 << 20, 1 << 30, 1 << 40
TIMEOUT_S = 120
FIRST_WRITE_BYTES = 64 * MIB


def run(*command: str | Path) -> str:
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    if done.returncode != 0:
        sys.exit(f"bench: `{' '.join(map(str, command))}` failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"bench: timed out after {TIMEOUT_S} s waiting for {what}")
        time.sleep(0.05)


def summary(values: list[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


class Cluster:
    """A development cluster with one attached volume, which has a replica on each server."""

    def __init__(self, programs: Path, directory: Path, replicas: int) -> None:
        self.programs, self.directory = programs, directory
        self.servers = [f"storaged{n + 1}" for n in range(replicas)]
        self.metad = self.uri = ""

    def dev(self, *arguments: str) -> str:
        return run(self.programs / "ubsctl", "dev", *arguments, "--dir", self.directory)

    def ctl(self, *arguments: str) -> str:
        return run(self.programs / "ubsctl", "--metad", self.metad, *arguments)

    def daemons(self) -> dict[str, Any]:
        return {daemon["name"]: daemon for daemon in json.loads(self.dev("status", "-ojson"))["items"]}

    def stores(self) -> list[Any]:
        return list(json.loads(self.ctl("store", "list", "-ojson"))["items"])

    def start(self, store_bytes: int) -> None:
        self.dev("up", "--metads=1", f"--storageds={len(self.servers)}", "--store-bytes=32MiB")
        self.metad = self.daemons()["metad1"]["address"]
        # `dev up` preallocates its stores, so the volume goes to additional, sparse ones.
        for store in self.stores():
            self.ctl("store", "cordon", f"store-{store['id']}")
        for name in self.servers:
            path = self.directory / name / "sparse.img"
            path.touch()
            os.truncate(path, store_bytes)
            config = self.stop_and_configure(name, f'[[store]]\npath = "{path}"')
            run(self.programs / "storaged", "--config", config, "--prepare-stores")
        # The default differs between releases.
        self.stop_and_configure("clientd", "[paths]\nheader_digest = true\ndata_digest = true")
        for name in [*self.servers, "clientd"]:
            self.dev("start", name)
        wait_until("the stores and their checksum journals", self.has_ready_stores)
        print(f"{self.programs}: checksum journal: {'yes' if self.stores()[-1].get('checksumJournal') else 'no'}")
        self.ctl("volume", "create", "v", f"--size={store_bytes // 4 * 3}", f"--replicas={len(self.servers)}", "--wait")
        self.attach()

    def attach(self) -> None:
        self.uri = self.ctl("volume", "attach", "v", "--on=dev", "--via=nbd", "--wait").strip()

    def stop_and_configure(self, name: str, section: str) -> Path:
        self.dev("stop", name)
        config = self.directory / f"{name}.toml"
        config.write_text(f"{config.read_text()}\n{section}\n")
        return config

    def has_ready_stores(self) -> bool:
        # Releases without the checksum journal do not have the key.
        ready = [s for s in self.stores() if s["state"] == "online" and s.get("checksumJournal", True)]
        return len(ready) == len(self.servers)

    def replicas_in_sync(self) -> int:
        return sum(s["inSync"] for s in json.loads(self.ctl("volume", "show", "v", "-ojson"))["slices"])

    def fio_command(self, *options: str) -> list[str]:
        defaults = ["--bs=4k", "--iodepth=32", f"--size={GIB}", "--randrepeat=0", "--output-format=json"]
        return ["fio", "--thread", "--name=load", "--ioengine=nbd", f"--uri={self.uri}", *defaults, *options]

    def fio(self, *options: str) -> Any:
        output = run(*self.fio_command(*options))
        return json.loads(output[output.index("{") :])["jobs"][0]

    def fill(self) -> None:
        self.fio("--rw=write", "--bs=1m", "--iodepth=4", "--end_fsync=1")

    def usage(self) -> tuple[int, int]:
        """Returns the CPU ticks of clientd and the servers, and the bytes that they wrote to disks."""
        ticks = written = 0
        for daemon in self.daemons().values():
            if daemon["program"] != "metad":
                process = Path(f"/proc/{daemon['pid']}")
                ticks += sum(map(int, (process / "stat").read_text().split()[13:15]))
                written += int((process / "io").read_text().split("\nwrite_bytes:")[1].split()[0])
        return ticks, written

    def crash(self, names: list[str], seconds: float, *load: str) -> None:
        """Runs the load for some seconds, and then kills the daemons at the same moment."""
        daemons = self.daemons()
        command = self.fio_command(*load, "--time_based", f"--runtime={TIMEOUT_S}")
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as fio:
            try:
                time.sleep(seconds)
                if fio.poll() is not None:
                    sys.exit(f"bench: `{' '.join(command)}` ended before the crash")
                for name in names:
                    os.kill(daemons[name]["pid"], signal.SIGKILL)
            finally:
                fio.kill()
        wait_until("the daemons to exit", lambda: not any(self.daemons()[name]["pid"] for name in names))

    def logged_at(self, name: str, after: float, *words: str) -> float:
        """Waits until a daemon logs a line with all the words after the given time, and returns the line's time."""
        log = self.directory / f"{name}.log"

        def latest() -> float:
            stamps = [line.split()[0] for line in log.read_text().splitlines() if all(word in line for word in words)]
            return datetime.strptime(stamps[-1], "%Y-%m-%dT%H:%M:%S.%f%z").timestamp() if stamps else 0

        wait_until(f"{words} in {log}", lambda: latest() > after)
        return latest()

    def completion_times(self, seconds: int) -> list[float]:
        """Runs random reads and writes, and returns the time at which each one completed."""
        log = self.directory / "load_iops.1.log"
        log.unlink(missing_ok=True)
        logging = [f"--write_iops_log={self.directory}/load", "--log_unix_epoch=1"]
        self.fio("--rw=randrw", "--time_based", f"--runtime={seconds}", *logging)
        return [int(line.split(",")[0]) / 1000 for line in log.read_text().splitlines()]


@contextmanager
def running(programs: Path, parent: Path, replicas: int = 3, store_bytes: int = 4 * GIB) -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory(prefix="ubs-bench-", dir=parent) as directory:
        cluster = Cluster(programs.resolve(), Path(directory).resolve(), replicas)
        try:
            cluster.start(store_bytes)
            yield cluster
        except SystemExit:
            for log in sorted(cluster.directory.glob("*.log")):
                print(f"== {log}", *log.read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
            raise
        finally:
            if (cluster.directory / "cluster.json").exists():
                for name, daemon in reversed(cluster.daemons().items()):
                    if daemon["pid"]:
                        cluster.dev("kill", name)


def compare(title: str, old: Cluster, new: Cluster, direction: str, loads: list[list[str]]) -> None:
    """Runs each load on both clusters, in the order A B B A, and prints one row."""
    before = {cluster: cluster.usage() for cluster in (old, new)}
    samples: dict[Cluster, list[Any]] = {old: [], new: []}
    for index, load in enumerate(loads):
        for cluster in (new, old) if index % 2 else (old, new):
            # A shorter sample would end before the store journals its checksums.
            samples[cluster].append(cluster.fio(f"--rw=rand{direction}", "--runtime=1", *load)[direction])
    time.sleep(1)  # The usage must include the last journal record.
    cpu, written = {}, {}
    for cluster in old, new:
        requests = sum(sample["total_ios"] for sample in samples[cluster])
        cpu[cluster], written[cluster] = ((b - a) / requests for a, b in zip(before[cluster], cluster.usage()))
        if cluster.replicas_in_sync() != len(cluster.servers):
            sys.exit(f"bench: {cluster.programs} lost a replica; repeat the run on an idle machine")
    ratios = [b["iops"] / a["iops"] for a, b in zip(samples[old], samples[new])]
    iops = statistics.median(sample["iops"] for sample in samples[new])
    row = f"{title}: {iops:.0f} IOPS; new / old: IOPS {summary(ratios)}, CPU per request {cpu[new] / cpu[old]:.2f}"
    if direction == "write" and written[old]:  # The kernel does not count writes to tmpfs.
        row += f", bytes per write {written[new]:.0f} / {written[old]:.0f} = {written[new] / written[old]:.3f}"
    print(row, flush=True)


def measure_io(options: argparse.Namespace) -> None:
    with running(options.old, options.dir) as old, running(options.new, options.dir) as new:
        old.fill()
        new.fill()
        for title, direction, flush in ("overwrites", "write", 0), ("flushed overwrites", "write", 1), ("reads", "read", 0):
            for depth in 1, 32:
                load = ["--time_based", f"--iodepth={depth}", f"--fsync={flush}"]
                compare(f"{title}, QD{depth}", old, new, direction, [load] * options.rounds)
        for title, start, load in (
            ("first writes, QD32", GIB, []),
            ("flushed first writes, QD1", 2 * GIB, ["--iodepth=1", "--fsync=1"]),
        ):
            offsets = range(start, start + GIB, FIRST_WRITE_BYTES)[: options.rounds]
            compare(title, old, new, "write", [[*load, f"--offset={n}", f"--size={FIRST_WRITE_BYTES}"] for n in offsets])


def measure_recovery(options: argparse.Namespace) -> None:
    with running(options.new, options.dir) as cluster:
        cluster.fill()
        # The baseline comes first, so that no recovery can lower it.
        normal = len(cluster.completion_times(3)) / 3
        print(f"normal: {normal:.0f} IOPS")
        for title, others in ("host killed", []), ("everything killed", ["metad1", *cluster.servers]):
            rounds, first, in_sync = [], [], []
            for _ in range(options.rounds):
                wait_until("all replicas", lambda: cluster.replicas_in_sync() == len(cluster.servers))
                cluster.crash(["clientd", *others], 2.5, "--rw=randwrite")
                crashed = time.time()
                for name in [*others, "clientd"]:
                    cluster.dev("start", name)
                if others:  # Unflushed writes may be lost, so the export stays closed until the next attach.
                    cluster.ctl("volume", "detach", "v", "--wait")
                    cluster.attach()
                attached = cluster.logged_at("clientd", crashed, " live ")
                times = [completed - attached for completed in cluster.completion_times(3)]
                rounds.append([sum(int(t) == second for t in times) / normal for second in range(3)])
                first.append(min(times))
                in_sync.append(cluster.replicas_in_sync())
            for second in 1, 2:  # Second 0 includes the start of fio.
                print(f"{title}, {second} to {second + 1} s after the attach: {summary([r[second] for r in rounds])}")
            print(f"{title}: first request after {summary(first)} s; replicas in sync: {in_sync}", flush=True)


def measure_open(options: argparse.Namespace) -> None:
    scattered = [f"--rw=write:{32 * MIB - 4096}", f"--size={2 * TIB}"]
    for programs in options.old, options.new:
        with running(programs, options.dir, replicas=1, store_bytes=4 * TIB) as cluster:
            # The replay is longest just before the checkpoint, which starts after 2^20 writes.
            writes = cluster.fio(*scattered, "--io_size=256m", "--loops=14")["write"]["total_ios"]
            cluster.crash(["clientd", "storaged1"], 0.7, *scattered)
            started = time.time()
            cluster.dev("start", "storaged1")
            seconds = cluster.logged_at("storaged1", started, "store open", "sparse.img", "clean=false") - started
            print(f"{programs}: opened in {seconds:.2f} s after more than {writes} writes", flush=True)


def main() -> None:
    parts = {"io": measure_io, "recovery": measure_recovery, "open": measure_open}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=parts)
    parser.add_argument("old", type=Path, help="a directory with ubsctl, metad, storaged and clientd of 0.3 or later")
    parser.add_argument("new", type=Path, help="the same for the newer release")
    parser.add_argument(
        "--dir", type=Path, default="/var/tmp", help="put the stores here; 5 rounds need 11 GiB (default: %(default)s)"
    )
    parser.add_argument(
        "--rounds", type=int, choices=range(1, 17), default=5, metavar="1..16", help="for io and recovery (default: 5)"
    )
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    parts[options.part](options)


if __name__ == "__main__":
    main()
