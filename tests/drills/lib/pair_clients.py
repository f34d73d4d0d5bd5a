"""Two NBD clients of the volume `data`, which check every read against the writes of both.

    pair_clients.py REGIONS HOST=SOCKET HOST=SOCKET

Each line of input names a method of `Clients` and its argument, and is answered with a line. The clients use one block
in each write-intent region. Like QEMU, they reconnect and repeat a request, but accept no IO error.
"""

import math
import random
import select
import socket
import struct
import sys
import time

BLOCK_BYTES, REGION_BYTES = 4096, 4 << 20
READ, WRITE, FLUSH = 0, 1, 3
REQUEST_MAGIC, REPLY_MAGIC = 0x25609513, 0x67446698
TIMEOUT_SECONDS = 120


def receive(connection: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        part = connection.recv(count - len(data))
        if not part:
            raise ConnectionResetError("clientd has closed the connection")
        data += part
    return data


def content(version: int) -> bytes:
    return struct.pack(">Q", version) * (BLOCK_BYTES // 8)


class Export:
    def __init__(self, path: str, offsets: list[int]) -> None:
        self.path = path
        self.offsets = offsets
        self.connection: socket.socket | None = None
        self.is_sent = False

    def close(self) -> None:
        if self.connection:
            self.connection.close()
        self.connection, self.is_sent = None, False

    def send(self, kind: int, region: int, data: bytes = b"") -> socket.socket:
        """Sends the request, unless it is in flight on this connection."""
        if not self.connection:
            self.connection = socket.socket(socket.AF_UNIX)
            self.connection.settimeout(TIMEOUT_SECONDS)
            self.connection.connect(self.path)
            receive(self.connection, 18)
            # The flags FIXED_NEWSTYLE and NO_ZEROES, and the option EXPORT_NAME.
            self.connection.sendall(struct.pack(">I8sII4s", 3, b"IHAVEOPT", 1, 4, b"data"))
            receive(self.connection, 10)
        if not self.is_sent:
            offset, length = (0, 0) if kind == FLUSH else (self.offsets[region], BLOCK_BYTES)
            self.connection.sendall(struct.pack(">IHHQQI", REQUEST_MAGIC, 0, kind, 1, offset, length) + data)
            self.is_sent = True
        return self.connection

    def request(self, kind: int, region: int, data: bytes = b"") -> bytes:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            try:
                connection = self.send(kind, region, data)
                magic, error, _ = struct.unpack(">IIQ", receive(connection, 16))
                self.is_sent = False
                if (magic, error) != (REPLY_MAGIC, 0):
                    sys.exit(f"{self.path}: command {kind} in region {region} failed with error {error}")
                return receive(connection, BLOCK_BYTES if kind == READ else 0)
            except (ConnectionError, FileNotFoundError):
                self.close()
                time.sleep(0.1)
        sys.exit(f"{self.path}: the export has been closed for {TIMEOUT_SECONDS} s")


class Clients:
    def __init__(self, regions: int, sockets: dict[str, str]) -> None:
        self.offsets = [region * REGION_BYTES for region in range(regions)]
        self.exports = {host: Export(path, self.offsets) for host, path in sockets.items()}
        self.regions = regions
        self.version = 0
        # The versions that a read of each region may return.
        self.allowed: dict[int, set[int]] = {}
        # The versions that unflushed writes have replaced.
        self.replaced: dict[str, list[tuple[int, set[int]]]] = {host: [] for host in sockets}

    def scatter(self, region_bytes: str) -> None:
        """Uses regions of this size, in a shuffled order. It must precede the first write."""
        self.offsets[:] = [region * int(region_bytes) for region in range(self.regions)]
        random.Random(0).shuffle(self.offsets)

    def write(self, host: str) -> None:
        """Writes to the next region, without a flush."""
        self.version += 1
        region = self.version % self.regions
        self.exports[host].request(WRITE, region, content(self.version))
        self.replaced[host].append((region, self.allowed.get(region, {0})))
        self.allowed[region] = {self.version}

    def fill(self, host: str) -> None:
        """Writes to all regions, and flushes."""
        for _ in range(self.regions):
            self.write(host)
        self.exports[host].request(FLUSH, 0)
        for replaced in self.replaced.values():
            replaced.clear()

    def check(self, host: str, region: int) -> None:
        data = self.exports[host].request(READ, region)
        version = int.from_bytes(data[:8], "big")
        if version not in self.allowed[region] or data != content(version):
            sys.exit(f"{host}: region {region} is torn, or has version {version} instead of {self.allowed[region]}")
        self.allowed[region] = {version}

    def begin_verify(self, host: str) -> None:
        """Sends the first read of `verify`, which must be the host's next request."""
        self.exports[host].send(READ, self.version % self.regions)

    def verify(self, host: str) -> None:
        for age in range(self.regions):
            self.check(host, (self.version - age) % self.regions)

    def lose_unflushed(self, host: str) -> None:
        for region, versions in self.replaced[host]:
            self.allowed[region] |= versions

    def close(self, host: str) -> None:
        self.exports[host].close()

    def contend(self, host: str) -> None:
        """Writes every 20 ms, at most 20 times, until a read on the other host has taken the volume away."""
        other = next(name for name in self.exports if name != host)
        self.write(host)
        region = self.version % self.regions
        reader = self.exports[other].send(READ, region)
        for _ in range(19):
            if select.select([reader], [], [], 0.02)[0]:
                break
            self.write(host)
        self.check(other, region)

    def alternate(self, count: str) -> int:
        """Reads each write on the other host. Returns the 99th percentile of the time for that read, in ms."""
        pauses = []
        for number in range(int(count)):
            host = list(self.exports)[number % 2]
            began = time.monotonic()
            self.check(host, self.version % self.regions)
            pauses.append(time.monotonic() - began)
            self.write(host)
        return math.ceil(1000 * sorted(pauses)[math.ceil(len(pauses) * 0.99) - 1])


if __name__ == "__main__":
    clients = Clients(int(sys.argv[1]), dict(argument.split("=", 1) for argument in sys.argv[2:]))
    for line in sys.stdin:
        method, argument = line.split()
        print(getattr(clients, method)(argument), flush=True)
