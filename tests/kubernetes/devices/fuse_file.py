"""Serves an NBD export as a FUSE file system that consists of one uncached file.

Usage: python3 -m devices.fuse_file FUSE_DESCRIPTOR SOCKET EXPORT

The process exits when the file system is released. It must not hold the loop device or a mount of it: releasing those
at exit would write to the file that this process serves.
"""

import errno
import os
import stat
import struct
import sys

from . import nbd_client
from .nbd_client import Export

# The operations and structures of <linux/fuse.h>, protocol 7.31.
FORGET, GETATTR, OPEN, READ, WRITE, STATFS, RELEASE, FSYNC = 2, 3, 14, 15, 16, 17, 18, 20
FLUSH, INIT, INTERRUPT, BATCH_FORGET, FALLOCATE = 25, 26, 36, 42, 43
REQUEST_HEADER_BYTES = 40
WRITE_HEADER_BYTES = 40
BIG_WRITES, MAX_PAGES = 1 << 5, 1 << 22
OPEN_DIRECT_IO = 1
PUNCH_HOLE, ZERO_RANGE = 0x02, 0x10
BLOCK_BYTES = 4096
WRITE_BYTES_MAX = 1 << 20


def attributes(export: Export) -> bytes:
    """Returns attributes that the kernel may not cache, with the current size of the volume."""
    export.connect()
    validity = bytes(16)
    sizes = struct.pack("QQQ", 1, export.size, export.size // 512)
    times = bytes(36)
    return validity + sizes + times + struct.pack("7I", stat.S_IFREG | 0o600, 1, 0, 0, 0, BLOCK_BYTES, 0)


def answer(export: Export, operation: int, body: bytes) -> bytes:
    if operation == READ:
        _, offset, length = struct.unpack_from("QQI", body)
        return export.request(nbd_client.READ, offset, length)
    if operation == WRITE:
        _, offset, length = struct.unpack_from("QQI", body)
        export.request(nbd_client.WRITE, offset, length, body[WRITE_HEADER_BYTES:])
        return struct.pack("II", length, 0)
    if operation == FSYNC:
        return export.request(nbd_client.FLUSH)
    if operation == FALLOCATE:
        _, offset, length, mode = struct.unpack_from("QQQI", body)
        if not mode & (PUNCH_HOLE | ZERO_RANGE):
            raise OSError(errno.EOPNOTSUPP, f"fallocate with mode {mode:#x}")
        return export.request(nbd_client.WRITE_ZEROES, offset, length)
    if operation == GETATTR:
        return attributes(export)
    if operation == INIT:
        pages = WRITE_BYTES_MAX // BLOCK_BYTES
        return struct.pack("4I2H2IH34x", 7, 31, 0, BIG_WRITES | MAX_PAGES, 0, 0, WRITE_BYTES_MAX, 1, pages)
    if operation == OPEN:
        return struct.pack("QII", 0, OPEN_DIRECT_IO, 0)
    if operation == STATFS:
        return struct.pack("40x3I28x", BLOCK_BYTES, 255, BLOCK_BYTES)
    if operation in (FLUSH, RELEASE):
        return b""
    raise OSError(errno.ENOSYS, f"operation {operation} is not implemented")


def serve(fuse: int, export: Export) -> None:
    while True:
        request = os.read(fuse, WRITE_BYTES_MAX + BLOCK_BYTES)
        _, operation, unique = struct.unpack_from("IIQ", request)
        if operation in (FORGET, BATCH_FORGET, INTERRUPT):
            continue  # these have no reply
        try:
            error, reply = 0, answer(export, operation, request[REQUEST_HEADER_BYTES:])
        except OSError as failure:
            error, reply = failure.errno or errno.EIO, b""
            if error != errno.ENOSYS:
                print(f"{export.name}: {failure}", file=sys.stderr)
        os.write(fuse, struct.pack("IiQ", 16 + len(reply), -error, unique) + reply)


if __name__ == "__main__":
    try:
        serve(int(sys.argv[1]), Export(sys.argv[2], sys.argv[3]))
    except OSError as ended:
        # The kernel reports a released file system with ENODEV to a read, and with ENOENT to a late reply.
        if ended.errno not in (errno.ENODEV, errno.ENOENT, errno.ECONNABORTED):
            raise
