"""Real daemons on machines that can lose power. Each machine has a system disk with ext4, and each server a store disk."""

import atexit
import collections
import ctypes
import fcntl
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request

MIB = 1 << 20
KINDS = {"file": 0, "loop": 0, "write-through": 1, "ignores-flush": 2, "ignores-fua": 3}
LOOP_CTL_ADD, LOOP_CTL_REMOVE = 0x4C80, 0x4C81
CLONE_NEWNS, CLONE_NEWNET = 0x20000, 0x40000000
ARENA = "[arena]\nslots_4k = 512\nslots_16k = 256\nslots_128k = 64\n"


def sh(*words):
    return subprocess.run([*map(str, words)], check=True, stdout=subprocess.PIPE, text=True, timeout=120).stdout


def until(condition, seconds, step=0.1):
    """Polls at growing intervals, and returns the last result."""
    end = time.time() + seconds
    while not (result := condition()) and time.time() < end:
        time.sleep(step)
        step = min(step * 1.3, 2)
    return result


def isolate():
    """Gives this process its own mounts and its own loopback network."""
    assert ctypes.CDLL(None).unshare(CLONE_NEWNS | CLONE_NEWNET) == 0, "this needs root"
    sh("mount", "--make-rprivate", "/")
    sh("ip", "link", "set", "lo", "up")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))


class Machine:
    def __init__(self, site, name):
        self.site, self.name, self.root = site, name, f"{site.top}/{name}"
        self.programs, self.processes, self.on = [], {}, True
        self.disks = [int(site.disk("add", 64 * MIB))]
        self.system = site.loop(self.disks[0])
        os.mkdir(self.root)
        sh("mkfs.ext4", "-q", "-b4096", "-N256", "-Enodiscard,lazy_itable_init=0,lazy_journal_init=1", self.system)
        sh("mount", self.system, self.root)

    def install(self, program, settings):
        os.mkdir(f"{self.root}/{program}", 0o700)
        sh("sync", "-f", self.root)
        with open(self.config(program), "w") as file:
            file.write(f'data_dir = "{self.root}/{program}"\n{settings}')
        self.programs.append(program)

    def config(self, program):
        return f"{self.site.top}/{self.name}-{program}.toml"

    def start(self):
        for program in self.programs:
            if program not in self.processes or self.processes[program].poll() is not None:
                self.processes[program] = self.site.spawn(
                    f"{self.name}-{program}", program, "--config", self.config(program)
                )

    def stop(self, program):
        process = self.processes.pop(program)
        process.terminate()
        process.wait(60)

    def halt(self):
        """Ends what a cut has frozen. Nothing that happens here reaches a disk."""
        for process in self.processes.values():
            process.kill()
        for disk in self.disks:
            self.site.disk("drain", disk)
        while self.processes:
            self.processes.popitem()[1].wait(60)
        assert until(lambda: not subprocess.run(["umount", self.root], capture_output=True, check=False).returncode, 20)
        shutil.rmtree(self.root + "-run", ignore_errors=True)

    def boot(self, keep_percent=50, tears=0, before_start=None):
        self.halt()
        self.site.disk("boot", self.disks[0], keep_percent, 0)
        for disk in self.disks[1:]:
            assert until(self.store_is_closed, 20, 0.02)
            lost, torn = map(int, self.site.disk("boot", disk, keep_percent, tears).split())
            self.site.counts.update({"disk blocks lost": lost, "disk blocks torn": torn, "store crashes": 1})
        sh("blockdev", "--flushbufs", self.system)
        sh("mount", self.system, self.root)
        self.on = True
        if before_start:
            before_start()
        self.start()

    def store_is_closed(self):
        """The requests of an io_uring can outlive their process."""
        try:
            with open(os.open(self.path, os.O_RDONLY | os.O_EXCL)) as file:
                return not fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            return False

    def find(self, text):
        return [*map(int, self.site.disk("find", self.disks[1], 0, 0, text).split())]

    def count(self, kind):
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(self.metrics, timeout=60) as reply:
            text = reply.read().decode()
        return sum(int(float(n)) for n in re.findall(rf'kind="{kind}".*}} (\S+)', text))


class Site:
    def __init__(self, options):
        isolate()
        self.top = tempfile.mkdtemp()
        self.logs, self.counts, self.lock = options.logs, collections.Counter(), threading.Lock()
        self.machines, self.servers, self.loops, self.children = [], [], [], []
        os.makedirs(self.logs, exist_ok=True)
        os.mkdir(self.top + "/disks")
        sh(
            "cc",
            "-O2",
            "-I/usr/include/fuse3",
            os.path.dirname(__file__) + "/disks.c",
            "-o",
            self.top + "/emulator",
            "-lfuse3",
        )
        self.emulator = subprocess.Popen(
            [self.top + "/emulator", self.top + "/disks", str(options.seed)],
            text=True,
            bufsize=1,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        atexit.register(self.close)
        members = [f"127.0.0.1:{7701 + n}" for n in range(options.metads)]
        self.env = {
            "UBS_IDENTITY": "none",
            "HOME": self.top,
            "UBS_METAD": ",".join(members),
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        self.use_programs(options.old_programs)
        open(self.top + "/ubsctl.toml", "w").close()
        self.servers = [self.machine(f"s{n + 1}") for n in range(options.servers)]
        self.host = self.machine("host")
        self.members = self.servers[: options.metads] if options.metads > 1 else [self.machine("meta")]
        self.start_members(members)
        common = f"metad = {json.dumps(members)}\nreport_interval_ms = 1000\n"
        self.start_servers(common, options.store_mib, options.device, options.flush_us)
        self.start_host(common, "space_wait_ms = 300" if options.full else "")
        if options.secure:
            self.enable_security()

    def use_programs(self, directory):
        """Programs that start from now on come from this directory, or from PATH if it is None."""
        self.runs_old_release = directory is not None
        self.env["PATH"] = os.pathsep.join(filter(None, [directory, os.environ["PATH"]]))

    def enable_security(self):
        first, *others = (f"{member.root}/metad" for member in self.members)
        self.ctl("security", "begin", "--data-dir", first)
        # The operator's copy of the key does not lose power.
        self.env["UBS_IDENTITY"] = shutil.copy(f"{first}/cluster.key", self.top)
        for number, directory in enumerate(others, 2):
            self.ctl("join", self.ctl("token", "metad", "--for", number).strip(), "--data-dir", directory)
        assert until(lambda: not self.run("security", "require").returncode, 120), self.run("security").stdout
        self.ctl("security", "wire", "encrypted")

    def start_members(self, members):
        for n, machine in enumerate(self.members):
            machine.install(
                "metad",
                f'node_id = {n + 1}\nlisten = "{members[n]}"\nmetrics_listen = "127.0.0.1:{9701 + n}"\n'
                "[liveness]\nsuspect_after_ms = 6000\noffline_after_ms = 8000\n"
                + "".join(f'[[member]]\nid = {i + 1}\naddress = "{a}"\n' for i, a in enumerate(members)),
            )
            machine.start()
        assert until(lambda: not self.run("volume", "ls").returncode, 60)

    def start_servers(self, common, store_mib, device, flush_us):
        for n, server in enumerate(self.servers):
            disk = int(self.disk("add", store_mib * MIB))
            server.disks.append(disk)
            server.mib, server.metrics = store_mib, f"http://127.0.0.1:{9801 + n}/metrics"
            server.path = self.loop(disk) if device in ("loop", "write-through") else f"{self.top}/disks/{disk}"
            self.ctl("store", "prepare", server.path)
            self.disk("latency", disk, flush_us // 10, flush_us)
            if device == "write-through":
                self.disk("kind", disk, KINDS[device])
                with open(f"/sys/block/{os.path.basename(server.path)}/queue/write_cache", "w") as file:
                    file.write("write through")
            server.install(
                "storaged",
                f'name = "{server.name}"\nlisten = "127.0.0.1:{4420 + 100 * n}"\n{common}'
                f'metrics_listen = "127.0.0.1:{9801 + n}"\n{ARENA}[[store]]\npath = "{server.path}"\n',
            )
            server.start()

    def start_host(self, common, settings):
        self.socket, self.host.metrics = self.host.root + "-run/nbd.sock", "http://127.0.0.1:9800/metrics"
        self.host.install(
            "clientd",
            f'name = "host"\nruntime_dir = "{self.host.root}-run"\nmetrics_listen = "127.0.0.1:9800"\n'
            f"{common}{ARENA}[ublk]\nenabled = false\n[volume]\n{settings}\n",
        )
        self.host.start()
        assert until(lambda: self.stores_are_online() and self.json("host", "ls")["items"], 60)

    def machine(self, name):
        self.machines.append(Machine(self, name))
        return self.machines[-1]

    def loop(self, disk):
        """Creates a loop device of our own, so that its settings end with it."""
        with open("/dev/loop-control") as control:
            self.loops.append(fcntl.ioctl(control, LOOP_CTL_ADD, 1000 + os.getpid() % 30000 * 32 + disk))
        sh("losetup", f"/dev/loop{self.loops[-1]}", f"{self.top}/disks/{disk}")
        return f"/dev/loop{self.loops[-1]}"

    def disk(self, *words):
        with self.lock:
            print(" ".join(map(str, words)), file=self.emulator.stdin)
            return self.emulator.stdout.readline().strip()

    def spawn(self, log, *words, **env):
        with open(f"{self.logs}/{log}.log", "a") as file:
            self.children.append(
                subprocess.Popen(words, env=self.env | env, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
            )
        return self.children[-1]

    def run(self, *words, text=True):
        return subprocess.run(
            ["ubsctl", "--config", self.top + "/ubsctl.toml", *map(str, words)],
            env=self.env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=text,
            timeout=600,
            check=False,
        )

    def ctl(self, *words):
        done = self.run(*words)
        assert done.returncode == 0, (words, done.stdout, done.stderr)
        return done.stdout

    def json(self, *words):
        return json.loads(until(lambda: self.run(*words, "-o", "json").stdout, 30))

    def stores_are_online(self):
        return [s["state"] for s in self.json("store", "ls")["items"]] == ["online"] * len(self.servers)

    def store_of(self, server):
        return next(f"store-{s['id']}" for s in self.json("store", "ls")["items"] if s["server"] == server.name)

    def add_bucket(self):
        """Starts MinIO, which never loses power, and the backup scheduler. The bucket file is "b"."""
        self.spawn(
            "minio",
            "minio",
            "server",
            "--quiet",
            "--address",
            "127.0.0.1:9000",
            self.top + "/minio",
            MINIO_ROOT_USER="testing",
            MINIO_ROOT_PASSWORD="testtest",
            MINIO_BROWSER="off",
            MINIO_UPDATE="off",
        )
        create = "curl -fs -X PUT --aws-sigv4 aws:amz:us-east-1:s3 --user testing:testtest http://127.0.0.1:9000/cuts"
        assert until(lambda: not subprocess.run(create.split(), env=self.env, check=False).returncode, 60)
        os.mkdir(self.top + "/buckets")
        with open(os.open(self.top + "/buckets/b.toml", os.O_CREAT | os.O_WRONLY, 0o600), "w") as file:
            file.write(
                'endpoint = "http://127.0.0.1:9000"\nregion = "us-east-1"\nbucket = "cuts"\nprefix = "p"\n'
                'access_key_id = "testing"\nsecret_access_key = "testtest"\n'
            )
        self.spawn("scheduler", "ubsctl", "--config", self.top + "/ubsctl.toml", "backup", "run")

    def cut(self, machines, during=None, nth=1, seconds=2):
        """Silences machines at one moment, if possible during the nth write of a structure. Returns whether it was."""
        victims, hit = sum(1 << disk for m in machines for disk in m.disks), False
        if during:
            self.disk(
                "arm",
                sum(1 << m.disks[1] for m in [m for m in machines if m in self.servers] or self.servers),
                victims,
                nth,
                during,
            )
            end = time.time() + seconds
            while not (hit := self.disk("fired") == "1") and time.time() < end:
                time.sleep(0.01)
        self.disk("cut", victims)
        for machine in machines:
            machine.on = False
            for process in machine.processes.values():
                process.send_signal(signal.SIGSTOP)
        return hit

    def close(self):
        self.cut(self.machines)
        for child in self.children:
            child.kill()
        for machine in self.machines:
            if os.path.ismount(machine.root):
                machine.halt()
        for number in self.loops:
            subprocess.run(["losetup", "-d", f"/dev/loop{number}"], check=False)
            with open("/dev/loop-control") as control:
                until(lambda n=number: ctypes.CDLL(None).ioctl(control.fileno(), LOOP_CTL_REMOVE, n) >= 0, 10)
        self.emulator.stdin.close()
        self.emulator.wait(30)
        shutil.rmtree(self.top, ignore_errors=True)
