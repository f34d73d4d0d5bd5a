"""A loop device on top of an NBD export."""

import fcntl
import os
import struct
import subprocess
import sys
from pathlib import Path

# From <linux/loop.h>.
LOOP_SET_CAPACITY, LOOP_CONFIGURE = 0x4C07, 0x4C0A
AUTOCLEAR = 4
BLOCK_BYTES = 4096


class LoopDevice:
    """The kernel unbinds the device when its last user closes it, even if this process is killed.

    That releases the FUSE file system, whose server then exits and disconnects from clientd. As with ublk, clientd
    therefore cannot detach a volume while it is mounted.
    """

    def __init__(self, path: str, nbd_socket: Path, export: str, scratch: Path) -> None:
        self.path = path
        self.descriptor: int | None = None
        mount_point = scratch / export
        mount_point.touch()
        with open("/dev/fuse", "r+b", buffering=0) as fuse:
            options = "fd=0,rootmode=100000,user_id=0,group_id=0,allow_other"
            mount = ["mount", "--internal-only", "--no-canonicalize", "-t", "fuse", "-o", options, export]
            server = [sys.executable, "-m", "devices.fuse_file", str(fuse.fileno()), str(nbd_socket), export]
            subprocess.run([*mount, mount_point], stdin=fuse, check=True)
            self.server = subprocess.Popen(server, pass_fds=[fuse.fileno()])
        try:
            self.file = os.open(mount_point, os.O_RDWR)
        finally:
            subprocess.run(["umount", "--lazy", "--no-canonicalize", mount_point], check=True)
        try:
            self.size = os.fstat(self.file).st_size
            self.descriptor = os.open(path, os.O_RDWR)
            fcntl.ioctl(self.descriptor, LOOP_CONFIGURE, struct.pack("II52xI240x", self.file, BLOCK_BYTES, AUTOCLEAR))
        except OSError:
            self.close()
            raise

    def grow(self) -> None:
        """Gives the device the current size of the volume."""
        if self.descriptor is not None and (size := os.fstat(self.file).st_size) != self.size:
            fcntl.ioctl(self.descriptor, LOOP_SET_CAPACITY)
            self.size = size

    def close(self) -> None:
        if self.file != -1:
            os.close(self.file)
            self.file = -1
        if self.descriptor is not None:
            os.close(self.descriptor)
            self.descriptor = None

    def is_open(self) -> bool:
        return self.descriptor is not None

    def is_released(self) -> bool:
        return not self.is_open() and self.server.poll() is not None
