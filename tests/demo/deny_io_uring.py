#!/usr/bin/env python3
"""Runs a command as a container with the default seccomp profile would: without io_uring, and without locked memory.

    deny_io_uring.py COMMAND [ARGUMENT...]

The restrictions apply only to the command and its descendants.
"""

import ctypes
import errno
import os
import resource
import signal
import struct
import sys

# io_uring_setup, io_uring_enter and io_uring_register have these consecutive numbers on x86-64 and arm64.
FIRST_CALL, LAST_CALL = 425, 427

LOAD_WORD, JUMP_IF_AT_LEAST, JUMP_IF_ABOVE, RETURN = 0x20, 0x35, 0x25, 0x06
SECCOMP_RET_ERRNO, SECCOMP_RET_ALLOW = 0x0005_0000, 0x7FFF_0000
PR_SET_SECCOMP, PR_SET_NO_NEW_PRIVS, SECCOMP_MODE_FILTER = 22, 38, 2

# Each instruction is: opcode, instructions to skip if true, instructions to skip if false, operand.
FILTER = [
    (LOAD_WORD, 0, 0, 0),  # the number of the system call
    (JUMP_IF_AT_LEAST, 0, 2, FIRST_CALL),
    (JUMP_IF_ABOVE, 1, 0, LAST_CALL),
    (RETURN, 0, 0, SECCOMP_RET_ERRNO | errno.EPERM),
    (RETURN, 0, 0, SECCOMP_RET_ALLOW),
]


def prctl(*arguments: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(*map(ctypes.c_ulong, arguments)) != 0:
        sys.exit(f"deny_io_uring: cannot install a seccomp filter: {os.strerror(ctypes.get_errno())}")


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (0, 0))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in FILTER))
    program = ctypes.create_string_buffer(struct.pack("HP", len(FILTER), ctypes.addressof(code)))
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, ctypes.addressof(program), 0, 0)
    # Python ignores this signal, and the command would inherit that.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    os.execvp(sys.argv[1], sys.argv[1:])


if __name__ == "__main__":
    main()
