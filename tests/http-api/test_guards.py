#!/usr/bin/env python3
"""Checks who may use `ubsctl serve`, its limits, its log and its TLS."""

import json
import os
import pty
import re
import select
import socket
import ssl
import subprocess
import urllib.request

from harness import MIB, TIMEOUT_S, UBSCTL, cluster, run_steps, serve, wait

NEW = {"name": "new", "sizeBytes": 4 * MIB, "replicas": 1}
CONNECTIONS_MAX = 128


def access(api, it):
    paths = api.ok("GET /v1/openapi.json")["paths"]
    routes = [f"{method.upper()} {re.sub('{.*?}', 'x', path)}" for path, methods in paths.items() for method in methods]
    for route in [*routes, "GET /overview.json", "GET /volumes.json", "GET /buckets.json", "GET /nothing", "POST /"]:
        api.refused(route, None, 401, "no token", Authorization=None)
        api.refused(route, None, 401, "wrong", Authorization=f"Bearer {api.token[:-1]}")
        api.refused(route, None, 403, "--host-name", Host=f"other.example:{api.port}")
        api.refused(route, None, 403, "may not use", Origin="http://other.example")
    api.refused("GET /", None, 403, "--host-name", Host="other.example")
    api.refused("POST /v1/volumes", NEW, 403, "may not use", Origin="null")
    assert api.send("GET /v1/status", Host="storage.example", Origin="https://storage.example")[0] == 200
    assert it.json("volume ls")["items"] == []
    with urllib.request.urlopen(api.url) as page:
        assert "frame-ancestors 'none'" in page.headers["Content-Security-Policy"]


def bad_input(api, _):
    for body, text in [
        (b"{", "EOF"), (b"[]", "not a JSON object"), (b"", "missing field `name`"), (json.dumps(NEW).encode() + b"x", "trailing"),
        ({**NEW, "size": 1}, "unknown field `size`"), ({**NEW, "sizeBytes": "1G"}, "sizeBytes"), ({**NEW, "sizeBytes": 1}, "4096"),
        ({**NEW, "name": "<b>"}, "cannot be the name"), ({**NEW, "labels": {"a": "<b>"}}, "cannot be the name"),
    ]:
        api.refused("POST /v1/volumes", body, 400, text)
    api.refused("GET /v1/volumes?lable=a", None, 400, "unknown field")
    api.refused("GET /v1/volumes/%ff", None, 400, "path is invalid")
    api.refused("GET /v1/volume", None, 404, "no route")
    api.refused("PUT /v1/volumes", None, 405, "no method PUT")
    api.refused("POST /v1/volumes", b" " * (64 * 1024 + 1), 413, "at most 65536 bytes")


def opened(api, text=""):
    client = socket.create_connection(("127.0.0.1", api.port), TIMEOUT_S)
    client.sendall(text.encode())
    return client


def head(api, route, length):
    return f"{route} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {api.token}\r\nContent-Length: {length}\r\n\r\n"


def slow_clients(api, _):
    stalled = opened(api, head(api, "POST /v1/volumes", 100) + "{")
    silent = [opened(api, "GET / HT" * (number % 2)) for number in range(CONNECTIONS_MAX - 1)]
    assert api.ok("GET /v1/status")
    assert select.select([stalled, *silent], [], [], 0)[0], "a further connection is served only after another has ended"
    assert stalled.recv(100).startswith(b"HTTP/1.1 408")
    for client in silent:
        assert client.recv(100)[:12] in (b"", b"HTTP/1.1 408")
    assert opened(api, "GET / HTTP/1.1\r\nX: " + "x" * 16384).recv(100).startswith(b"HTTP/1.1 431")


def the_log(api, _):
    api.ok("POST /v1/volumes", {**NEW, "name": "logged"})
    api.refused("POST /v1/volumes", b'{"name": "a\nforged"}', 400, "")
    lines = api.log.read_text().splitlines()
    assert any("POST" in line and "logged" in line and "status=200" in line for line in lines), lines[-5:]
    assert not any(line.startswith("forged") or api.token[:-1] in line for line in lines)


def make_certificate(it):
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-subj", "/CN=test",
         "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", "tls.key", "-out", "tls.crt"],
        cwd=it.directory, check=True, capture_output=True,
    )
    return ssl.create_default_context(cafile=it.directory / "tls.crt")


def tls(_, it):
    trusted = make_certificate(it)
    with serve(it, "viewer", "--tls-cert=tls.crt", "--tls-key=tls.key") as api:
        api.tls = trusted
        assert api.ok("GET /v1/status")
        (it.directory / "tls.crt").write_text("halfway")
        assert api.ok("GET /v1/status")
        api.tls = make_certificate(it)
        assert api.ok("GET /v1/status")
        assert opened(api).recv(1) == b"", "a handshake has a time limit"


def the_link(api, it):
    for options, text in [
        ("", "only to a terminal"), ("--token-file missing", "does not exist"),
        (f"--token-file {api.token}.token --tls-cert admin.pem --tls-key tls.key", "its own key"),
    ]:
        done = it.run(f"serve --listen 127.0.0.1:0 {options}")
        assert (done.returncode, done.stdout) == (2, "") and text in done.stderr, done
    terminal, theirs = pty.openpty()
    process = subprocess.Popen([UBSCTL, "serve", "--listen=127.0.0.1:0"], env=it.environment, cwd=it.directory, stdout=theirs)
    os.close(theirs)
    try:
        printed = bytearray()
        link = wait("the link", lambda: printed.extend(os.read(terminal, 999)) or re.search(rb"(http://\S+)#token=(\w{32})\s", printed))
        request = urllib.request.Request(f"{link[1].decode()}v1/status", headers={"Authorization": f"Bearer {link[2].decode()}"})
        assert json.load(urllib.request.urlopen(request))["kind"] == "Status"
    finally:
        process.terminate()
        process.wait(TIMEOUT_S)


if __name__ == "__main__":
    small = "--metads 1 --storageds 1 --no-clientd --store-bytes 256MiB"
    with cluster(small) as started, serve(started, "admin", "--host-name=storage.example") as admin:
        run_steps([access, bad_input, slow_clients, the_log, tls, the_link], admin, started)
