"""Runs the command of a part with a time limit, and determines its result."""

from __future__ import annotations

import os
import re
import select
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import IO

POLL_SECONDS = 0.1
# The time between SIGTERM and SIGKILL, in which a part stops its daemons.
CLEANUP_SECONDS = 20
EXIT_SKIPPED = 77
# A line of `report` in steps.sh, which exits with 0 even if it lists skipped steps.
SKIPPED_STEP = re.compile(r"^   skipped +(\S+: .*)$", re.MULTILINE)


class Interruption:
    """Catches the signals that ask the runner to stop, unless the caller ignores them, as nohup does."""

    def __init__(self) -> None:
        self.signal = 0
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, self.catch)

    def catch(self, number: int, _frame: object) -> None:
        self.signal = number


def copy_output(pipe: IO[bytes], log: IO[bytes]) -> bool:
    """Waits briefly for output, and copies it to the log and to stdout. Returns false at the end of the output."""
    if not select.select([pipe], [], [], POLL_SECONDS)[0]:
        return True
    data = os.read(pipe.fileno(), 1 << 16)
    for file in (log, sys.stdout.buffer):
        file.write(data)
        file.flush()
    return bool(data)


def wait(child: subprocess.Popen[bytes], log: IO[bytes]) -> bool:
    """Waits briefly. Returns true when the child has exited and all of its processes have closed their output."""
    assert child.stdout
    if copy_output(child.stdout, log):
        return False
    with suppress(subprocess.TimeoutExpired):
        child.wait(POLL_SECONDS)
    return child.returncode is not None


def stop_group(child: subprocess.Popen[bytes], log: IO[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(child.pid, signal.SIGTERM)
    deadline = time.monotonic() + CLEANUP_SECONDS
    try:
        while time.monotonic() < deadline and not wait(child, log):
            pass
    finally:
        with suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)


def run(command: list[str], settings: dict[str, str], limit: int, path: Path, stop: Interruption) -> tuple[str, str]:
    """Returns the result and its reason. The output is also saved in `path`."""
    path.parent.mkdir(parents=True, exist_ok=True)
    deadline = time.monotonic() + limit
    with path.open("wb") as log:
        child = subprocess.Popen(
            command,
            env=os.environ | settings,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        try:
            while (code := child.poll()) is None and not stop.signal and time.monotonic() < deadline:
                wait(child, log)
        finally:
            stop_group(child, log)
    if stop.signal:
        return "interrupted", ""
    if code is None:
        return "timeout", f"the limit is {limit} s; see {path}"
    output = path.read_text(errors="replace")
    if code == EXIT_SKIPPED:
        return "skipped", output.rstrip().rpartition("\n")[2]
    if code != 0:
        return "failed", f"exit code {code}; see {path}"
    skipped = SKIPPED_STEP.findall(output)
    return ("skipped", "; ".join(skipped)) if skipped else ("passed", "")
