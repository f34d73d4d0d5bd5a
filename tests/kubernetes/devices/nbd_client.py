"""An NBD client with one request in flight, which reconnects when clientd restarts."""

import errno
import socket
import struct
import sys
import time

READ, WRITE, FLUSH, WRITE_ZEROES = 0, 1, 3, 6
OPTION_MAGIC = b"IHAVEOPT"
OPTION_EXPORT_NAME = 1
FIXED_NEWSTYLE_AND_NO_ZEROES = 3
REQUEST_MAGIC, REPLY_MAGIC = 0x25609513, 0x67446698
# A request fails with EIO if clientd has not answered it after this many seconds.
TIMEOUT = 180


def receive(connection: socket.socket, length: int) -> bytes:
    data = bytearray()
    while len(data) < length:
        part = connection.recv(length - len(data))
        if not part:
            raise ConnectionResetError("clientd closed the connection")
        data += part
    return bytes(data)


class Export:
    def __init__(self, path: str, name: str) -> None:
        self.path, self.name = path, name
        self.connection: socket.socket | None = None
        self.size = 0

    def connect(self) -> None:
        """Opens a new connection, which also updates the size.

        The old connection is closed afterwards. clientd flushes when its last client disconnects, and that would hide
        a missing flush.
        """
        new = socket.socket(socket.AF_UNIX)
        new.settimeout(TIMEOUT)
        new.connect(self.path)
        receive(new, 18)
        name = self.name.encode()
        header = struct.pack(">I8sII", FIXED_NEWSTYLE_AND_NO_ZEROES, OPTION_MAGIC, OPTION_EXPORT_NAME, len(name))
        new.sendall(header + name)
        self.size, _ = struct.unpack(">QH", receive(new, 10))
        if self.connection:
            self.connection.close()
        self.connection = new

    def request(self, command: int, offset: int = 0, length: int = 0, data: bytes = b"") -> bytes:
        """Repeats a request until clientd answers it. An error from clientd is never retried."""
        deadline = time.monotonic() + TIMEOUT
        while time.monotonic() < deadline:
            try:
                error, result = self.exchange(command, offset, length, data)
            except OSError as lost:
                if self.connection:
                    print(f"{self.name}: reconnecting after: {lost}", file=sys.stderr)
                    self.connection.close()
                    self.connection = None
                time.sleep(0.1)
                continue
            if error:
                raise OSError(error, f"clientd failed command {command} for {length} bytes at {offset}")
            return result
        raise OSError(errno.EIO, f"clientd did not answer within {TIMEOUT} s")

    def exchange(self, command: int, offset: int, length: int, data: bytes) -> tuple[int, bytes]:
        if not self.connection:
            self.connect()
        assert self.connection
        self.connection.sendall(struct.pack(">IHHQQI", REQUEST_MAGIC, 0, command, 0, offset, length) + data)
        magic, error, _ = struct.unpack(">IIQ", receive(self.connection, 16))
        assert magic == REPLY_MAGIC, f"a reply has the magic number {magic:#x}"
        return error, receive(self.connection, length) if command == READ and not error else b""
