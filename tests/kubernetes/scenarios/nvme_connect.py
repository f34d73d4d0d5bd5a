"""Runs in a pod: sends an NVMe/TCP Connect in plaintext, and prints `accepted` or how it was refused.

Usage: nvme_connect.py ADDRESS PORT SUBSYSTEM_NQN HOST_NQN
"""

import socket
import struct
import sys

IC_REQUEST, IC_RESPONSE, COMMAND, RESPONSE = 0, 1, 4, 5
AUTHENTICATION_REQUIRED = 1 << 17


def connect(address: str, port: str, subsystem: str, host: str) -> str:
    with socket.create_connection((address, int(port)), timeout=30) as connection, connection.makefile("rb") as reader:
        connection.sendall(struct.pack("<BBBBI120x", IC_REQUEST, 0, 128, 0, 128))
        assert reader.read(128)[0] == IC_RESPONSE
        data = struct.pack("<16sH238x256s256s256x", b"1" * 16, 0xFFFF, subsystem.encode(), host.encode())
        # A Fabrics Connect for an admin queue of 32 entries, with its data in the capsule.
        command = struct.pack("<BBHB19xQI3xBHHH2xI12x", 0x7F, 0x40, 1, 1, 0, len(data), 1, 0, 0, 31, 10_000)
        connection.sendall(struct.pack("<BBBBI", COMMAND, 0, 72, 72, 72 + len(data)) + command + data)
        kind, result, status = struct.unpack("<B7xI10xH", reader.read(24))
    assert kind == RESPONSE
    if status >> 1:
        return f"status {status >> 1 & 0x7FF:03x}"
    return "authentication required" if result & AUTHENTICATION_REQUIRED else "accepted"


if __name__ == "__main__":
    print(connect(*sys.argv[1:]))
