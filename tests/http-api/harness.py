"""A secure development cluster on loopback, and `ubsctl serve` in front of it."""

import http.client
import json
import os
import re
import secrets
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

ROOT = Path(__file__).resolve().parents[2]
BIN = Path(os.environ.get("UBS_BIN", ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "debug"))
UBSCTL = str(BIN / "ubsctl")
TIMEOUT_S = 120
MIB = 1 << 20
T = TypeVar("T")


def wait(what: str, probe: Callable[[], T], timeout_s: float = TIMEOUT_S) -> T:
    deadline = time.monotonic() + timeout_s
    while not (found := probe()):
        assert time.monotonic() < deadline, f"timeout waiting for {what}"
        time.sleep(0.2)
    return found


def write_private(path: Path, text: str) -> Path:
    path.parent.mkdir(exist_ok=True)
    path.touch(0o600)
    path.write_text(text)
    return path


class Cluster:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.config = write_private(directory / "ubsctl.toml", "")
        self.environment = {**os.environ, "UBS_METAD": "", "UBS_IDENTITY": "none", "HOME": str(directory)}
        self.environment.pop("XDG_CONFIG_HOME", None)

    def start(self, options: str) -> None:
        self.dev(f"up --secure {options}")
        members = re.findall(r'^address = "(.*)"', (self.directory / "c/metad1.toml").read_text(), re.MULTILINE)
        self.environment |= {"UBS_METAD": ",".join(members), "UBS_IDENTITY": "c/metad1/cluster.key"}
        for role in ("admin", "viewer"):
            self.ubsctl(f"join {self.ubsctl(f'token {role} --for {role}')} --identity {role}.pem")

    def run(self, line: str) -> "subprocess.CompletedProcess[str]":
        return subprocess.run(
            [UBSCTL, *line.split()], env=self.environment, cwd=self.directory, capture_output=True, text=True, check=False
        )

    def ubsctl(self, line: str) -> str:
        done = self.run(line)
        assert done.returncode == 0, f"ubsctl {line}: exit code {done.returncode}: {done.stderr}"
        return done.stdout

    def json(self, line: str) -> Any:
        return json.loads(self.ubsctl(f"{line} -o json"))

    def dev(self, line: str) -> None:
        self.ubsctl(f"dev {line} --dir c")

    def add_bucket(self) -> None:
        sys.path.append(str(ROOT / "tests/dashboard"))
        from s3_server import start_s3_server

        write_private(self.directory / "buckets/site.toml", start_s3_server())


class Api:
    def __init__(self, process: "subprocess.Popen[bytes]", log: Path, token: str) -> None:
        self.process, self.log, self.token = process, log, token
        self.tls: ssl.SSLContext | None = None

        def listening() -> "re.Match[str] | None":
            assert process.poll() is None, log.read_text()
            return re.search(r"listening on (https?://[\d.]+:(\d+))/", log.read_text())

        found = wait("ubsctl serve", listening)
        assert found
        self.url, self.port = found[1], int(found[2])

    def connect(self) -> http.client.HTTPConnection:
        if self.tls:
            return http.client.HTTPSConnection("127.0.0.1", self.port, timeout=TIMEOUT_S, context=self.tls)
        return http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_S)

    def send(self, route: str, body: object = None, **headers: str | None) -> tuple[int, Any]:
        """`route` is a method and a path. A header that is None is left out."""
        method, path = route.split(" ")
        given = {name: value for name, value in {"Authorization": f"Bearer {self.token}", **headers}.items() if value}
        connection = self.connect()
        try:
            connection.request(method, path, body if body is None or isinstance(body, bytes) else json.dumps(body), given)
            answer = connection.getresponse()
            return answer.status, json.loads(answer.read())
        finally:
            connection.close()

    def ok(self, route: str, body: object = None) -> Any:
        status, document = self.send(route, body)
        assert status == 200, f"{route}: {status} {document}"
        return document

    def refused(self, route: str, body: object, expected: int, text: str, **headers: str | None) -> None:
        status, document = self.send(route, body, **headers)
        assert (status, document["kind"]) == (expected, "Error") and text in document["message"], f"{route}: {status} {document}"


@contextmanager
def serve(cluster: Cluster, role: str, *options: str) -> Iterator[Api]:
    token = secrets.token_hex(16)
    token_file, log = write_private(cluster.directory / f"{token}.token", token), cluster.directory / f"{token}.log"
    command = [UBSCTL, "serve", "--listen=127.0.0.1:0", f"--identity={role}.pem", f"--token-file={token_file}"]
    with log.open("w") as output:
        process = subprocess.Popen(
            [*command, f"--config={cluster.config}", *options],
            env=cluster.environment, cwd=cluster.directory, stdout=output, stderr=output,
        )
    try:
        yield Api(process, log, token)
    finally:
        process.terminate()
        process.wait(TIMEOUT_S)
    assert process.returncode == 0 and "panicked" not in log.read_text(), log.read_text()[-2000:]


@contextmanager
def cluster(options: str = "") -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        started = Cluster(Path(directory))
        try:
            started.start(options)
            yield started
        finally:
            started.run("dev down --wipe --dir c")


def run_steps(steps: "list[Callable[..., None]]", *arguments: object) -> None:
    for step in steps:
        step(*arguments)
        print(f"ok: {step.__name__}", flush=True)
