"""An NBD client that requests large reads on four connections and never reads a reply: never_reads.py SOCKET EXPORT"""

import socket
import struct
import sys
import time

CONNECTIONS = 4
READ_BYTES = 1 << 20


def stall(path: str, export: bytes) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(path)
    connection.recv(18, socket.MSG_WAITALL)
    connection.sendall(struct.pack(">I8sII", 3, b"IHAVEOPT", 1, len(export)) + export)
    if len(connection.recv(10, socket.MSG_WAITALL)) != 10:
        sys.exit(f"the server refused the export {export.decode()}")
    reads = (struct.pack(">IHHQQI", 0x25609513, 0, 0, n, 0, READ_BYTES) for n in range(100))
    connection.sendall(b"".join(reads))
    return connection


if __name__ == "__main__":
    connections = [stall(sys.argv[1], sys.argv[2].encode()) for _ in range(CONNECTIONS)]
    print(f"stalled {len(connections)} connections", flush=True)
    time.sleep(30)  # the server closes them after that anyway
