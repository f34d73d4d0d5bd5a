#!/usr/bin/env python3
"""Measures ublkstor beside Vitastor and Ceph RBD: three replicas each, on the same backing, in interleaved rounds.

    compare.py OUT.jsonl --backing memory|through|disk [--sides A,B...] [--loads A,B...] [--rounds N] [--seconds S]
    compare.py OUT.jsonl                      # only prints the ratios of the samples in the file

It needs root and fio, and moves itself into a new network namespace that has only loopback. Environment:
    UBS_BIN         a folder with ubsctl, ubs-bench and the daemons
    UBS_OLD_BIN     the same of an earlier release
    UBS_VITASTOR    a folder with vitastor-osd, vitastor-cli, libfio_vitastor.so, libvitastor_client.so.0 and mon/;
                    etcd, node and lp_solve come from PATH
    UBS_CEPH        a folder with ceph, ceph-mon, ceph-osd, monmaptool and rbd (default: /usr/bin)
    PEERS_DISK      a folder on the disk to measure (default: /var/tmp); up to 14 GiB
    PEERS_MEMORY    a folder on tmpfs (default: /dev/shm); up to 10 GiB

Backings, all written in full beforehand:
    memory    tmpfs files. IO is a copy in the server's thread, so this shows the cost of the software.
    through   write-through loop devices over tmpfs, which stand for SSDs with power-loss protection.
    disk      O_DIRECT files on a disk with a volatile cache. Every side sends real flushes.
Sides:
    ours, ours-tls (security required, encrypted), ours-nbd (fio through clientd), all with checksums
    old, old-tls, old-nbd: the same with the programs of UBS_OLD_BIN; their clientd uses digests too
    ours-plain (no digests), which is the counterpart of old, because ubs-bench of release 0.3 has none
    vita (CRC32C), vita-plain (no checksums, Vitastor's default), ceph (CRC32C, no cephx, no client cache, no manager)

Nothing is pinned, because the systems divide their work differently between client and servers. CPU time and device
counts come from the busiest stretch of a sample, so they exclude the start of the client. `cpu_us` covers the client
and all daemons. `machine_us` adds kernel threads, and means something only on a quiet machine.
"""
from __future__ import annotations

import argparse
import copy
import ctypes
import fcntl
import json
import os
import random
import re
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

MIB = 1 << 20
VOLUME_MIB = 256
RAMP_S = 0.3
TIMEOUT_S = 180
CLONE_NEWNET = 0x40000000
LOOP_CTL_ADD, LOOP_CTL_REMOVE = 0x4C80, 0x4C81
SYS_PIDFD_GETFD = 438
LIBC = ctypes.CDLL(None, use_errno=True)

Words = Sequence[object]
Figures = dict[str, float]
State = Literal["full", "fresh", "snapshot"]


@dataclass(frozen=True)
class Load:
    rw: str
    kib: int
    depth: int
    flush: bool = False
    state: State = "full"


LOADS = {
    "w1": Load("randwrite", 4, 1),
    "w32": Load("randwrite", 4, 32),
    "r1": Load("randread", 4, 1),
    "r32": Load("randread", 4, 32),
    "W": Load("write", 1024, 4),
    "R": Load("read", 1024, 4),
    "commit1": Load("randwrite", 4, 1, True),
    "commit16": Load("randwrite", 4, 16, True),
    "first1": Load("randwrite", 4, 1, True, "fresh"),
    "first16": Load("randwrite", 4, 16, True, "fresh"),
    "snap1": Load("randwrite", 4, 1, True, "snapshot"),
    "snap16": Load("randwrite", 4, 16, True, "snapshot"),
}
# A server has missed a rewrite of the volume, and returns while the host reads at this rate. These need a device.
RESILVERS = {"resilver0": 0, "resilver500": 500}
COMMITS = "commit1,commit16,first1,first16,snap1,snap16"
DEFAULTS = {  # sides and loads
    "memory": ("ours,vita,vita-plain,ours-tls,ours-nbd,ceph", "r1,r32,R,w1,w32,W,idle"),
    "through": ("ours,vita,ours-nbd,ceph", COMMITS),
    "disk": ("ours,vita,ours-tls,ours-nbd,ceph", COMMITS),
}


def run(words: Words, env: dict[str, str] | None = None) -> str:
    command = [str(word) for word in words]
    done = subprocess.run(command, capture_output=True, text=True, env=env, timeout=TIMEOUT_S, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)}: {done.stdout[-800:]} {done.stderr[-800:]}")
    return done.stdout


def wait_for(what: str, condition: Callable[[], object]) -> None:
    deadline, error = time.monotonic() + TIMEOUT_S, ""
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except (RuntimeError, OSError) as failure:
            error = str(failure)
        time.sleep(0.3)
    raise RuntimeError(f"timed out waiting for {what}: {error}")


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def cpu_s(pids: Sequence[int]) -> float:
    """Returns the CPU time of whole processes, including threads that have ended."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def rss_mib(pids: Sequence[int]) -> float:
    return sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids) / 256


def end(child: subprocess.Popen[bytes]) -> None:
    child.kill()
    child.wait()


class Site:
    """Owns the folders, devices and processes of a run."""

    def __init__(self, stack: ExitStack, backing: str) -> None:
        self.stack, self.backing = stack, backing
        self.control = self.folder(os.environ.get("PEERS_MEMORY", "/dev/shm"))
        self.data = self.folder(os.environ.get("PEERS_DISK", "/var/tmp")) if backing == "disk" else self.control
        self.stat_files: set[Path] = set()
        self.restarts: dict[int, tuple[subprocess.Popen[bytes], Callable[[], int]]] = {}
        if backing == "disk":
            number = self.data.stat().st_dev
            self.stat_files.add(Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}/stat"))

    def folder(self, parent: str) -> Path:
        path = Path(tempfile.mkdtemp(prefix="peers-", dir=parent))
        self.stack.callback(shutil.rmtree, path, ignore_errors=True)
        return path

    def device(self, name: str, mib: int) -> Path:
        path = self.data / f"{name}.img"
        run(["dd", "if=/dev/zero", f"of={path}", "bs=4M", f"count={mib // 4}", "oflag=direct", "conv=fsync"])
        return self.loop_over(path) if self.backing == "through" else path

    def loop_over(self, path: Path) -> Path:
        """Adds a new loop device and removes it at the end, so that its settings reach no later user."""
        control = os.open("/dev/loop-control", os.O_RDONLY)
        self.stack.callback(os.close, control)
        number = next(n for n in range(200, 256) if not Path(f"/sys/block/loop{n}").exists())
        fcntl.ioctl(control, LOOP_CTL_ADD, number)
        self.stack.callback(wait_for, "a free loop device", lambda: fcntl.ioctl(control, LOOP_CTL_REMOVE, number) >= 0)
        device = Path(f"/dev/loop{number}")
        run(["losetup", "--sector-size", 4096, device, path])
        self.stack.callback(run, ["losetup", "--detach", device])
        settings = {"write_cache": "write through", "rotational": "0", "scheduler": "none", "discard_max_bytes": "0"}
        for key, value in settings.items():
            Path(f"/sys/block/loop{number}/queue/{key}").write_text(value)
        self.stat_files.add(Path(f"/sys/block/loop{number}/stat"))
        return device

    def spawn(self, log: Path, words: Words, env: dict[str, str] | None = None) -> int:
        with log.open("ab") as file:
            child = subprocess.Popen([str(word) for word in words], stdin=subprocess.DEVNULL, stdout=file,
                                     stderr=file, env=env, cwd=log.parent, process_group=0)
        self.stack.callback(end, child)
        self.restarts[child.pid] = child, lambda: self.spawn(log, words, env)
        return child.pid

    def counters(self) -> Figures:
        lines = Path("/proc/stat").read_text().splitlines()
        idle_s = sum(int(ticks) for ticks in lines[0].split()[4:6]) / os.sysconf("SC_CLK_TCK")
        stats = [[int(field) for field in path.read_text().split()] for path in self.stat_files]
        loopback = next(line for line in Path("/proc/net/dev").read_text().splitlines() if "lo:" in line).split()
        return {
            "machine_us": (time.monotonic() * (os.cpu_count() or 1) - idle_s) * 1e6,
            "switches": next(int(line.split()[1]) for line in lines if line.startswith("ctxt")),
            "packets": int(loopback[2]),
            "blocks": sum(stat[6] for stat in stats) / 8,
            "flushes": sum(stat[15] for stat in stats),
        }


class Side(ABC):
    """A running cluster with a full volume `v`, and the client that loads it."""

    env: dict[str, str]
    servers: list[int]
    others: list[int]
    writes_are_durable = False

    @abstractmethod
    def volume(self, state: State) -> AbstractContextManager[str]:
        """Provides a volume in that state, and restores the cluster afterwards."""

    @abstractmethod
    def command(self, volume: str, load: Load, seconds: float | None) -> Words:
        """Returns the command of a load. Without `seconds`, it covers the volume once."""

    def fill(self, volume: str = "v") -> None:
        run(self.command(volume, LOADS["W"], None), self.env)

    @contextmanager
    def without_last_server(self, site: Site) -> Iterator[None]:
        child, restart = site.restarts[self.servers[-1]]
        child.terminate()
        child.wait(TIMEOUT_S)
        yield
        self.servers[-1] = restart()

    def fio(self, engine: Words, load: Load, seconds: float | None) -> Words:
        timed = ["--time_based", f"--runtime={(seconds or 0) * 1e3:.0f}ms", f"--ramp_time={RAMP_S * 1e3:.0f}ms"]
        # fio cannot flush once in each queue slot, as ubs-bench does. One flush per full queue is the cheaper task.
        flush = [f"--fsync={load.depth}"] if load.flush and not self.writes_are_durable else []
        return ["fio", "--output-format=json", "--thread", "--name=load", *engine, "--direct=1", f"--rw={load.rw}",
                f"--bs={load.kib}k", f"--iodepth={load.depth}", f"--size={VOLUME_MIB}M", "--scramble_buffers=0",
                "--random_generator=lfsr", f"--randseed={random.getrandbits(30)}", "--disk_util=0",
                f"--iodepth_batch_complete_max={load.depth}", *flush,
                *(timed if seconds else ["--end_fsync=1", "--refill_buffers"])]

    def parse(self, output: str, load: Load) -> Figures:
        job = json.JSONDecoder().raw_decode(output[output.index("{\n"):])[0]["jobs"][0]
        ios = job["read" if "read" in load.rw else "write"]
        # With flushes this is the sum of two percentiles, which usually overstates that of a commit.
        p99_ns = sum(part.get("percentile", {}).get("99.000000", 0) for part in (ios["clat_ns"], job["sync"]["lat_ns"]))
        return {"iops": ios["iops"], "p99_us": p99_ns / 1e3}


class Ours(Side):
    def __init__(self, site: Site, name: str) -> None:
        self.bin = Path(os.environ["UBS_OLD_BIN" if name.startswith("old") else "UBS_BIN"])
        self.dir = site.control / name
        self.env = dict(os.environ, UBS_STORAGED__TRIM_FILES="false", UBS_CLIENTD__REACTORS="1")
        if name in ("old", "old-nbd"):
            self.env |= {"UBS_CLIENTD__PATHS__HEADER_DIGEST": "true", "UBS_CLIENTD__PATHS__DATA_DIGEST": "true"}
        self.identity: Words = []
        self.bench_options: Words = []
        secure = ["--secure"] if name.endswith("-tls") else []
        mib = 320 if site.backing == "memory" else 640
        devices = [site.device(f"{name}-storaged{number}", mib) for number in (1, 2, 3)]
        site.stack.callback(self.dev, "down", "--wipe")
        self.dev("up", "--metads", 1, "--store-bytes", "32MiB", *secure)
        self.env["UBS_METAD"] = self.daemons("metad")[0]["address"]
        if secure:
            self.env["UBS_IDENTITY"] = str(self.dir / "metad1/cluster.key")
            self.identity = ["--identity", self.env["UBS_IDENTITY"]]
        self.replace_stores(devices)
        self.servers = [daemon["pid"] for daemon in self.daemons("storaged")]
        self.others = [daemon["pid"] for daemon in self.daemons("metad") + self.daemons("clientd")]
        self.create("v")
        self.fill()

    def replace_stores(self, devices: Sequence[Path]) -> None:
        old = self.ctl("store", "ls", "-o", "name").split()
        for name, device in zip([daemon["name"] for daemon in self.daemons("storaged")], devices):
            self.dev("stop", name)
            config = self.dir / f"{name}.toml"
            self.ctl("store", "prepare", device)
            config.write_text(re.sub(r"path = .*\ncreate_bytes.*", f'path = "{device}"', config.read_text()))
            (self.dir / name / "store.img").unlink()
            self.dev("start", name)
        wait_for("the new stores", lambda: len(self.ctl("store", "ls", "-o", "name").split()) == 6)
        for store in old:
            self.ctl("store", "rm", store)

    def ctl(self, *words: object) -> str:
        return run([self.bin / "ubsctl", *words, "--timeout", TIMEOUT_S - 10], self.env)

    def dev(self, *words: object) -> str:
        return self.ctl("dev", *words, "--dir", self.dir)

    def daemons(self, program: str) -> list[dict[str, Any]]:
        return [item for item in json.loads(self.dev("status", "-o", "json"))["items"] if item["program"] == program]

    def create(self, name: str, mib: int = VOLUME_MIB) -> None:
        wait_for("room for a volume", lambda: self.ctl("volume", "create", name, "--size", mib * MIB, "--wait"))

    @contextmanager
    def volume(self, state: State) -> Iterator[str]:
        name = f"n{random.getrandbits(32)}"
        if state == "fresh":
            self.create(name)
            yield name
            self.ctl("volume", "delete", name, "--yes")
        elif state == "snapshot":
            self.ctl("snapshot", "create", f"v@{name}")
            yield "v"
            self.ctl("snapshot", "delete", f"v@{name}", "--yes")
        else:
            yield "v"

    def bench(self, volume: str, *options: object) -> Words:
        return [self.bin / "ubs-bench", "volume", "--json", "--metad", self.env["UBS_METAD"], *self.identity,
                "--volume", volume, "--seed", random.getrandbits(30), *self.bench_options, *options]

    def without_digests(self) -> Ours:
        """Returns a side that loads the same cluster."""
        side = copy.copy(self)
        side.bench_options = ["--no-digests"]
        return side

    def command(self, volume: str, load: Load, seconds: float | None) -> Words:
        parts = max(1, load.kib // 128)  # clientd splits large requests in the same way
        return self.bench(volume, "--rw", load.rw, "--bs", f"{load.kib // parts}k", "--iodepth", load.depth * parts,
                          "--fsync", int(load.flush), *(["--no-repeat"] if "rand" in load.rw else []),
                          *(["--runtime", seconds, "--ramp-time", RAMP_S] if seconds else ["--once"]))

    def parse(self, output: str, load: Load) -> Figures:
        found = json.loads(output)
        if found["failed"] or found["resilver"] or (found["protection"] == "encrypted") != bool(self.identity):
            raise RuntimeError(f"the sample is not valid: {output}")
        return {"iops": found["iops"] * found["bs"] / 1024 / load.kib,
                "p99_us": (found["write_us"] or found["read_us"])["p99"]}


class OursOverNbd(Side):
    def __init__(self, cluster: Ours) -> None:
        self.cluster, self.env, self.servers, self.others = cluster, cluster.env, cluster.servers, cluster.others

    @contextmanager
    def volume(self, state: State) -> Iterator[str]:
        with self.cluster.volume(state) as name:
            try:
                yield self.cluster.ctl("volume", "attach", name, "--on", "dev", "--via", "nbd", "--wait").split()[-1]
            finally:
                self.cluster.ctl("volume", "detach", name, "--wait")

    @contextmanager
    def without_last_server(self, site: Site) -> Iterator[None]:
        self.cluster.dev("stop", "storaged3")
        yield
        self.cluster.dev("start", "storaged3")
        self.servers[-1] = self.cluster.daemons("storaged")[-1]["pid"]

    def command(self, volume: str, load: Load, seconds: float | None) -> Words:
        return self.fio(["--ioengine=nbd", f"--uri={volume}"], load, seconds)


class Vitastor(Side):
    PG_COUNT = 12

    def __init__(self, site: Site, name: str) -> None:
        self.bin, self.dir = Path(os.environ["UBS_VITASTOR"]), site.control / name
        self.dir.mkdir()
        self.env = dict(os.environ, LD_LIBRARY_PATH=str(self.bin))
        self.writes_are_durable = site.backing != "disk"
        self.config, commit = self.dir / "vitastor.conf", "all" if self.writes_are_durable else "none"
        etcd, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
        self.config.write_text(json.dumps({"etcd_address": etcd, "use_rdma": False, "enable_prometheus": False,
                                           "immediate_commit": commit, "min_zerocopy_send_size": -1}))
        self.others = [site.spawn(self.dir / "etcd.log", [
            "etcd", "--name=e", f"--data-dir={self.dir}/etcd", f"--listen-client-urls={etcd}",
            f"--advertise-client-urls={etcd}", f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster=e={peer}", "--max-txn-ops=100000"])]
        wait_for("etcd", lambda: self.cli("ls-pools") is not None)
        monitor = ["node", self.bin / "mon/mon-main.js", "--config_path", self.config]
        self.others.append(site.spawn(self.dir / "mon.log", monitor))
        self.servers = [self.start_osd(site, number, checksums=name == "vita") for number in (1, 2, 3)]
        wait_for("the OSDs", lambda: json.loads(self.cli("status", "--json"))["osd_up"] == 3)
        self.cli("create-pool", "p", "--pg_size", 3, "--pg_minsize", 2, "--pg_count", self.PG_COUNT,
                 "--failure_domain", "osd", "--immediate_commit", commit, "--force")
        wait_for("the PGs", lambda: json.loads(self.cli("status", "--json"))["pg_states"] == {"active": self.PG_COUNT})
        if site.backing == "memory":
            for pid in self.servers:
                self.copy_inline(pid)
        self.cli("create", "-s", f"{VOLUME_MIB}M", "v")
        self.fill()

    def start_osd(self, site: Site, number: int, checksums: bool) -> int:
        """Starts an OSD with the settings that vitastor-disk chooses for an SSD, but a smaller metadata area."""
        journal_mib = 32 if self.writes_are_durable else 128
        device = site.device(f"{self.dir.name}-{number}", journal_mib + (320 if site.backing == "memory" else 640))
        cache = (["--disable_data_fsync", 1, "--immediate_commit", "all"] if self.writes_are_durable
                 else ["--min_flusher_count", 32, "--autosync_writes", 512])
        return site.spawn(self.dir / f"osd{number}.log", [
            self.bin / "vitastor-osd", "--config_path", self.config, "--osd_num", number, "--bind_address", "127.0.0.1",
            "--data_device", device, "--meta_format", 3, "--journal_offset", 0, "--meta_offset", journal_mib * MIB,
            "--data_offset", (journal_mib + 32) * MIB, "--data_csum_type", "crc32c" if checksums else "none", *cache,
        ], self.env)

    @staticmethod
    def copy_inline(pid: int) -> None:
        """Sets O_NONBLOCK on an OSD's tmpfs file, as storaged does. Otherwise io_uring hands all its IO to workers."""
        process = os.pidfd_open(pid)
        for link in Path(f"/proc/{pid}/fd").iterdir():
            if link.resolve().suffix == ".img":
                file = LIBC.syscall(SYS_PIDFD_GETFD, process, int(link.name), 0)
                os.set_blocking(file, False)
                os.close(file)
        os.close(process)

    def cli(self, *words: object) -> str:
        return run([self.bin / "vitastor-cli", "--config_path", self.config, *words], self.env)

    @contextmanager
    def volume(self, state: State) -> Iterator[str]:
        if state == "fresh":
            self.cli("create", "-s", f"{VOLUME_MIB}M", "fresh")
            yield "fresh"
            self.cli("rm", "fresh")
        elif state == "snapshot":
            self.cli("snap-create", "v@s")
            yield "v"
            self.cli("rm", "v")
            self.cli("modify", "v@s", "--rename", "v", "--readwrite")
        else:
            yield "v"

    def command(self, volume: str, load: Load, seconds: float | None) -> Words:
        engine = [f"--ioengine={self.bin}/libfio_vitastor.so", f"--conf={self.config}", f"--image={volume}"]
        return self.fio(engine, load, seconds)


class Ceph(Side):
    writes_are_durable = True
    SETTINGS = """auth_cluster_required=none auth_service_required=none auth_client_required=none ms_bind_msgr1=false
        osd_crush_chooseleaf_type=0 osd_pool_default_size=3 osd_pool_default_pg_autoscale_mode=off rbd_cache=false
        bluestore_debug_enforce_settings=ssd osd_op_num_shards=2 osd_op_num_threads_per_shard=2 osd_recovery_sleep_hdd=0
        osd_enable_op_tracker=false log_to_file=false mon_cluster_log_to_file=false rbd_default_features=1"""
    SILENT = "ms osd bluestore bluefs bdev rocksdb auth objecter rados rbd monc optracker throttle finisher heartbeatmap"

    def __init__(self, site: Site, name: str) -> None:
        self.bin, self.dir = Path(os.environ.get("UBS_CEPH", "/usr/bin")), site.control / name
        self.dir.mkdir()
        fsid, address, config = uuid.uuid4(), f"[v2:127.0.0.1:{free_port()}]", self.dir / "ceph.conf"
        self.env = dict(os.environ, CEPH_CONF=str(config), TCMALLOC_MAX_TOTAL_THREAD_CACHE_BYTES=str(128 * MIB))
        config.write_text("\n".join([
            "[global]", f"fsid={fsid}", f"mon_host={address}", f"run_dir={self.dir}", f"crash_dir={self.dir}",
            f"mon_data={self.dir}/mon", f"osd_data={self.dir}/osd$id", *self.SETTINGS.split(),
            *(f"debug_{part}=0/0" for part in self.SILENT.split()),
            "[osd]", "public_addr=127.0.0.1", "cluster_addr=127.0.0.1", ""]))
        self.tool("monmaptool", "--create", "--addv", "a", address, "--fsid", fsid, self.dir / "monmap")
        self.tool("ceph-mon", "--mkfs", "-i", "a", "--monmap", self.dir / "monmap")
        self.others = [site.spawn(self.dir / "mon.log", [self.bin / "ceph-mon", "-f", "-i", "a"], self.env)]
        self.servers = [self.start_osd(site) for _ in range(3)]
        wait_for("the OSDs", lambda: json.loads(self.tool("ceph", "osd", "stat", "-f", "json"))["num_up_osds"] == 3)
        for flag in ("noscrub", "nodeep-scrub"):
            self.tool("ceph", "osd", "set", flag)
        self.tool("ceph", "osd", "pool", "create", "rbd", 32)
        self.tool("rbd", "create", "v", "--size", VOLUME_MIB)
        self.fill()

    def start_osd(self, site: Site) -> int:
        identity = uuid.uuid4()
        number = self.tool("ceph", "osd", "new", identity).strip()
        (self.dir / f"osd{number}").mkdir()
        (self.dir / f"osd{number}/block").symlink_to(site.device(f"ceph-{number}", 1536))
        self.tool("ceph-osd", "-i", number, "--mkfs", "--osd-uuid", identity, "--bluestore-block-size", 0)
        return site.spawn(self.dir / f"osd{number}.log", [self.bin / "ceph-osd", "-f", "-i", number], self.env)

    def tool(self, program: str, *words: object) -> str:
        return run([self.bin / program, *words], self.env)

    @contextmanager
    def volume(self, state: State) -> Iterator[str]:
        name = f"n{random.getrandbits(32)}"
        if state == "fresh":
            self.tool("rbd", "create", name, "--size", VOLUME_MIB)
            yield name
            self.tool("rbd", "rm", name)
        elif state == "snapshot":
            # The snapshot stays, because its trim would run during the next side's sample.
            self.tool("rbd", "snap", "create", f"v@{name}")
            yield "v"
        else:
            yield "v"

    def command(self, volume: str, load: Load, seconds: float | None) -> Words:
        return self.fio(["--ioengine=rbd", "--pool=rbd", f"--rbdname={volume}"], load, seconds)


# These sides load the cluster of "ours" or "old", if that side precedes them.
OTHER_CLIENTS: dict[str, Callable[[Ours], Side]] = {
    "ours-nbd": OursOverNbd, "old-nbd": OursOverNbd, "ours-plain": Ours.without_digests}


def start(site: Site, names: Sequence[str]) -> dict[str, Side]:
    sides: dict[str, Side] = {}
    kinds: dict[str, Callable[[Site, str], Side]] = {
        "ours": Ours, "ours-tls": Ours, "old": Ours, "old-tls": Ours,
        "vita": Vitastor, "vita-plain": Vitastor, "ceph": Ceph}
    for name in names:
        print(f"{time.strftime('%T')} starting {name}", file=sys.stderr)
        if name in kinds:
            sides[name] = kinds[name](site, name)
        else:
            started = sides.get(name.partition("-")[0])
            cluster = started if isinstance(started, Ours) else Ours(site, name)
            sides[name] = OTHER_CLIENTS[name](cluster)
    return sides


def settle(side: Side) -> None:
    """Waits up to 10 s for background work to end, so that it does not slow down the next side."""
    for _ in range(100):
        before = cpu_s(side.servers)
        time.sleep(0.1)
        if cpu_s(side.servers) - before < 0.005:
            return


def sample(site: Site, side: Side, load: Load, seconds: float) -> Figures:
    trace: list[Figures] = []
    with side.volume(load.state) as volume, tempfile.TemporaryFile("w+", dir=site.control) as output:
        words = [str(word) for word in side.command(volume, load, seconds)]
        child, deadline = subprocess.Popen(words, stdout=output, env=side.env), time.monotonic() + TIMEOUT_S
        try:
            while child.poll() is None and time.monotonic() < deadline:
                with suppress(OSError):  # the client has just ended
                    trace.append({"at": time.monotonic(), "servers_us": cpu_s(side.servers) * 1e6,
                                  "cpu_us": cpu_s([child.pid, *side.servers, *side.others]) * 1e6, **site.counters()})
                time.sleep(0.1)
        finally:
            end(child)
        output.seek(0)
        if child.returncode:
            raise RuntimeError(f"{' '.join(words)}: {output.read()[:800]}")
        found = side.parse(output.read(), load)
    settle(side)
    stretches = zip(trace, trace[min(len(trace) - 1, round(seconds * 10)):])
    first, last = max(stretches, key=lambda ends: ends[1]["packets"] - ends[0]["packets"])
    ios = found["iops"] * (last["at"] - first["at"])
    return found | {key: (last[key] - first[key]) / ios for key in first if key != "at"}


def resilver(site: Site, side: Side, host_iops: int, seconds: float = 12) -> Figures:
    """Returns, as `iops`, the MiB/s that the returning server writes, from 10 MiB until 90 % or the time is up."""
    def await_mib(mib: float, timeout_s: float) -> tuple[float, float]:
        deadline = time.monotonic() + timeout_s
        while True:
            written = int(Path(f"/proc/{side.servers[-1]}/io").read_text().split()[11]) / MIB
            if written >= mib or time.monotonic() > deadline:
                return time.monotonic(), written
            time.sleep(0.01)

    if isinstance(side, Ours) or site.backing == "memory":
        raise RuntimeError("resilver loads need a device, and the sides ours-nbd, vita or ceph")
    with side.volume("full") as volume:
        with ExitStack() as host:
            with side.without_last_server(site):
                side.fill(volume)
                if host_iops:
                    words = [*side.command(volume, LOADS["r1"], TIMEOUT_S), f"--rate_iops={host_iops}"]
                    host.callback(end, site.restarts[site.spawn(site.control / "host.log", words, side.env)][0])
                    time.sleep(1)
            (began, first), (ended, last) = await_mib(10, 60), await_mib(0.9 * VOLUME_MIB, seconds)
        await_mib(VOLUME_MIB, 60)
        time.sleep(1)
    settle(side)
    return {"iops": (last - first) / (ended - began)}


def idle(sides: dict[str, Side], seconds: float = 20) -> dict[str, Figures]:
    """Measures all clusters during the same interval. No volume is attached."""
    clusters = {name: side for name, side in sides.items() if name not in OTHER_CLIENTS}
    before = {name: cpu_s(side.servers + side.others) for name, side in clusters.items()}
    time.sleep(seconds)
    return {name: {"cpu_percent": (cpu_s(side.servers + side.others) - before[name]) / seconds * 100,
                   "server_rss_mib": rss_mib(side.servers) / 3, "rss_mib": rss_mib(side.servers + side.others)}
            for name, side in clusters.items()}


def isolate() -> None:
    if LIBC.unshare(CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot create a network namespace")
    run(["ip", "link", "set", "lo", "up"])
    Path("/proc/sys/net/ipv4/tcp_congestion_control").write_text("reno")
    for key in [key for key in os.environ if key.lower().endswith("_proxy")]:
        del os.environ[key]
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))


def measure(args: argparse.Namespace) -> None:
    isolate()
    default_sides, default_loads = DEFAULTS[args.backing]
    with ExitStack() as stack:
        site = Site(stack, args.backing)
        sides = start(site, (args.sides or default_sides).split(","))
        for load in (args.loads or default_loads).split(","):
            print(f"{time.strftime('%T')} measuring {load}", file=sys.stderr)
            for number in range(1 if load == "idle" else args.rounds):
                order = list(sides)[::-1 if number % 2 else 1]
                if load == "idle":
                    found = idle(sides)
                elif load in RESILVERS:
                    found = {name: resilver(site, sides[name], RESILVERS[load]) for name in order}
                else:
                    found = {name: sample(site, sides[name], LOADS[load], args.seconds) for name in order}
                with args.out.open("a") as file:
                    print(json.dumps({"backing": args.backing, "load": load, "sides": found}), file=file)


def report(path: Path) -> None:
    cases: dict[str, list[dict[str, Figures]]] = {}
    for row in map(json.loads, path.read_text().splitlines()):
        cases.setdefault(f"{row['backing']:8}{row['load']:12}", []).append(row["sides"])
    print("Medians; times and counts are per request")
    for case, rounds in cases.items():
        for name in sorted({name for one in rounds for name in one}):
            samples = [one[name] for one in rounds if name in one]
            medians = {key: statistics.median(one[key] for one in samples) for key in samples[0]}
            print(f"{case}{name:11}", *(f"{key}={value:.{0 if value > 99 else 2}f}" for key, value in medians.items()))
    print("Ratios of IOPS within rounds: median [smallest-largest]")
    pairs = [("ours", "vita"), ("ours", "vita-plain"), ("ours", "ceph"), ("ours-tls", "vita"), ("ours-nbd", "vita"),
             ("ours-nbd", "ceph"), ("ours", "old"), ("ours-plain", "old"), ("ours-tls", "old-tls"),
             ("ours-nbd", "old-nbd")]
    for case, rounds in cases.items():
        cells = []
        for ours, peer in pairs:
            ratios = [one[ours]["iops"] / one[peer]["iops"] for one in rounds if peer in one and "iops" in one.get(ours, {})]
            if ratios:
                cells.append(f"{ours}/{peer} {statistics.median(ratios):.2f} [{min(ratios):.2f}-{max(ratios):.2f}]")
        if cells:
            print(case + "  ".join(cells))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("out", type=Path, help="the file to which each round is appended")
    parser.add_argument("--backing", choices=DEFAULTS)
    parser.add_argument("--sides")
    parser.add_argument("--loads", help=f"some of {','.join([*LOADS, *RESILVERS])},idle")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.5)
    args = parser.parse_args()
    if args.backing:
        measure(args)
    report(args.out)


if __name__ == "__main__":
    main()
