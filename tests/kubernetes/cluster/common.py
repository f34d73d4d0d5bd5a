"""Commands, bounded waits and messages for all parts of the test."""

import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")
Argument = str | int | Path

TESTS = Path(__file__).resolve().parents[1]
REPOSITORY = TESTS.parents[1]
CHART = REPOSITORY / "deploy/helm/ublkstor"


class Failure(Exception):
    """A step of the test has failed."""


class Unsupported(Exception):
    """This machine cannot run the test."""


class NotYet(Exception):
    """A condition of `wait_for` does not hold yet. The message describes the current state."""


def say(text: str) -> None:
    print(f"kubernetes: {time.strftime('%H:%M:%S')} {text}", flush=True)


def expect(condition: object, problem: str) -> None:
    if not condition:
        raise Failure(problem)


def run(*command: Argument, timeout: float = 120) -> str:
    """Runs a command and returns its standard output. Any exit code but 0 is a failure."""
    words = [str(word) for word in command]
    try:
        ended = subprocess.run(
            words, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout, check=False
        )
    except subprocess.TimeoutExpired:
        raise Failure(f"`{' '.join(words)}` did not end within {timeout:.0f} s") from None
    output = (ended.stdout + ended.stderr).strip()[-3000:]
    expect(ended.returncode == 0, f"`{' '.join(words)}` exited with {ended.returncode}: {output}")
    return ended.stdout


def start(log: Path, *command: Argument) -> subprocess.Popen[bytes]:
    """Starts a command in a process group of its own, and appends its output to `log`."""
    with log.open("ab") as output:
        words = [str(word) for word in command]
        return subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=output, stderr=output, process_group=0)


def wait_for(what: str, seconds: float, probe: Callable[[], T], interval: float = 0.5) -> T:
    """Calls `probe` until it no longer raises `NotYet`, and returns its result."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return probe()
        except NotYet as state:
            if time.monotonic() > deadline:
                raise Failure(f"timeout after {seconds:.0f} s while waiting for {what}: {state}") from None
        time.sleep(interval)


def require(condition: object, state: str) -> None:
    """In a probe of `wait_for`: continues to wait unless the condition holds."""
    if not condition:
        raise NotYet(state)


def attempt(command: Callable[[], T]) -> T:
    """In a probe of `wait_for`: continues to wait if the command fails."""
    try:
        return command()
    except Failure as failure:
        raise NotYet(str(failure)) from None
