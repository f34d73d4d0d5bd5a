"""The resources that no namespace isolates: loop devices, a cgroup and sysctls. Each is restored after use."""

import errno
import fcntl
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .common import Failure, NotYet, Unsupported, expect, require, run, wait_for

# kubelet sets these sysctls of the whole machine, unless they already have these values.
KUBELET_SYSCTLS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1000000,
    "kernel/keys/root_maxbytes": 25000000,
}
PROGRAMS = ["buildah", "chroot", "curl", "ip", "mmdebstrap", "nsenter", "openssl", "setpriv", "strip", "unshare"]
FILE_SYSTEMS = ["ext4", "overlay", "xfs"]
NAMESPACES = ["--net", "--mount", "--pid", "--cgroup", "--ipc", "--uts"]
MEMORY_GIB = 6
# The three stores are allocated in full.
DISK_GIB = 14
LOOP_CTL_ADD, LOOP_CTL_REMOVE = 0x4C80, 0x4C81
# Other programs take the free loop device with the lowest number, so they do not take these.
LOOP_NUMBERS = range(7000, 8000)


def has_file_system(name: str) -> bool:
    """Whether the kernel has this file system, or can load it as a module."""
    if name in Path("/proc/filesystems").read_text().split():
        return True
    try:
        run("modprobe", "--dry-run", f"fs-{name}")
    except (Failure, FileNotFoundError):
        return False
    return True


def can_open(device: str) -> bool:
    """A container can have a device file that it may not use, or lack the file of a new device."""
    try:
        os.close(os.open(device, os.O_RDWR))
    except OSError:
        return False
    return True


def check_capacity(temporary: Path) -> None:
    memory_gib = int(re.findall(r"MemAvailable: +(\d+) kB", Path("/proc/meminfo").read_text())[0]) >> 20
    if memory_gib < MEMORY_GIB:
        raise Unsupported(f"the test needs {MEMORY_GIB} GiB of free memory, and this machine has {memory_gib} GiB")
    disk_gib = shutil.disk_usage(temporary).free >> 30
    if disk_gib < DISK_GIB:
        raise Unsupported(f"the test needs {DISK_GIB} GiB in {temporary}, which has {disk_gib} GiB free; set TMPDIR")


def check() -> None:
    if os.geteuid() != 0:
        raise Unsupported("the test needs root")
    needed = [name for name in PROGRAMS if not shutil.which(name)]
    needed += [f"access to {path}" for path in ("/dev/fuse", "/dev/loop-control") if not can_open(path)]
    needed += [f"the file system {name}" for name in FILE_SYSTEMS if not has_file_system(name)]
    if needed:
        raise Unsupported(f"this machine lacks {', '.join(needed)}")
    for kind in ("bridge", "veth"):
        try:
            run("unshare", *NAMESPACES, "--fork", "--mount-proc", "ip", "link", "add", "type", kind)
        except Failure as failure:
            raise Unsupported(f"this machine does not allow namespaces with a {kind} device: {failure}") from None


@contextmanager
def unchanged_sysctls() -> Iterator[None]:
    def read() -> dict[str, str]:
        return {name: Path("/proc/sys", name).read_text() for name in KUBELET_SYSCTLS}

    before = read()
    yield
    expect(read() == before, f"the machine's sysctls have changed from {before} to {read()}")


def loop_control(request: int, number: int) -> None:
    with open("/dev/loop-control", "rb") as control:
        fcntl.ioctl(control, request, number)


def add_loop_device() -> int:
    for number in LOOP_NUMBERS:
        try:
            loop_control(LOOP_CTL_ADD, number)
            return number
        except OSError as error:
            if error.errno != errno.EEXIST:
                raise Unsupported(f"cannot create a loop device: {error}") from None
    raise Unsupported(f"the loop devices {LOOP_NUMBERS.start} to {LOOP_NUMBERS.stop - 1} all exist already")


@contextmanager
def loop_device() -> Iterator[str]:
    """Creates a new loop device, so that the test uses none of the machine's."""
    number = add_loop_device()

    def remove() -> None:
        try:
            loop_control(LOOP_CTL_REMOVE, number)
        except OSError as error:
            raise NotYet(str(error)) from None

    try:
        if not can_open(f"/dev/loop{number}"):
            raise Unsupported(f"cannot open the new loop device /dev/loop{number}; /dev must be a devtmpfs")
        yield f"/dev/loop{number}"
    finally:
        wait_for(f"the removal of /dev/loop{number}", 30, remove, interval=0.1)


def kill_cgroup(directory: Path) -> None:
    """Kills all processes of a cgroup and of those below it, and deletes these cgroups."""
    (directory / "cgroup.kill").write_text("1")

    def is_empty() -> None:
        require("populated 0" in (directory / "cgroup.events").read_text(), "some are still running")

    wait_for(f"the end of the processes in {directory}", 60, is_empty, interval=0.1)
    for path, _, _ in os.walk(directory, topdown=False):
        os.rmdir(path)


@contextmanager
def cgroup(name: str) -> Iterator[Path]:
    """Creates a cgroup below the one of this process, so that the limits of this process apply to the cluster."""
    mounts = [line.split()[1] for line in Path("/proc/mounts").read_text().splitlines() if line.split()[2] == "cgroup2"]
    if not mounts:
        raise Unsupported("no cgroup2 file system is mounted")
    own = Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip()
    directory = Path(mounts[0], own, name)
    try:
        directory.mkdir()
    except OSError as error:
        raise Unsupported(f"cannot create a cgroup: {error}") from None
    if not (directory / "cgroup.kill").exists():
        directory.rmdir()
        raise Unsupported("the test needs cgroup.kill of Linux 5.14")
    try:
        yield directory
    finally:
        kill_cgroup(directory)
