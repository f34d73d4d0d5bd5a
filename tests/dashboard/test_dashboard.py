#!/usr/bin/env python3
"""Keeps the dashboard open in headless Chromium while a real cluster degrades, fails and recovers.

    tests/dashboard/test_dashboard.py [DIRECTORY_FOR_SCREENSHOTS]

Needs metad, storaged and ubsctl in UBS_BIN (default: target/debug). Exit code 77: there is no Chromium.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from browser import TIMEOUT_S, Browser, find_chromium
from s3_server import start_s3_server

TARGET = Path(__file__).resolve().parents[2] / os.environ.get("CARGO_TARGET_DIR", "target")
BIN = Path(os.environ.get("UBS_BIN", TARGET / "debug"))
# More than the overview lists.
VOLUMES = 14


class Cluster:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.environment = {**os.environ, "UBS_METAD": ""}

    def start(self) -> None:
        self.dev("up --no-clientd --store-bytes 256MiB")
        self.environment["UBS_METAD"] = ",".join(self.setting("address"))

    def setting(self, key: str) -> list[str]:
        return re.findall(rf'^{key} = "(.*)"', (self.directory / "metad1.toml").read_text(), re.MULTILINE)

    def ubsctl(self, line: str, code: int = 0) -> str:
        command = [str(BIN / "ubsctl"), *line.split()]
        done = subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False)
        assert done.returncode == code, f"ubsctl {line}: exit code {done.returncode}: {done.stderr}"
        return done.stdout

    def dev(self, line: str) -> None:
        self.ubsctl(f"dev {line} --dir {self.directory}")


class Dashboard:
    def __init__(self, browser: Browser, screenshots: Path) -> None:
        self.browser = browser
        self.screenshots = screenshots

    def text(self, element: str) -> str:
        return str(self.browser.evaluate(f"document.querySelector({json.dumps(element)})?.innerText ?? ''"))

    def colour(self) -> str:
        """The colour that the banner is painted in, as an operator would name it."""
        painted = self.browser.evaluate("getComputedStyle(document.querySelector('#banner')).backgroundColor")
        red, green, blue = map(int, re.findall(r"\d+", painted)[:3])
        if red > 2 * blue:
            return "red" if red > 2 * green else "amber"
        return "green" if green > 2 * red else "grey"

    def wait(self, what: str, is_true: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not is_true():
            assert not self.browser.errors, self.browser.errors
            assert time.monotonic() < deadline, f"timeout waiting for {what}; the page shows:\n{self.text('body')}"
            time.sleep(0.3)

    def expect_banner(self, colour: str, *texts: str) -> None:
        self.wait(f"a {colour} banner with {texts}", lambda: self.has("#banner", *texts) and self.colour() == colour)

    def expect_view(self, *texts: str) -> None:
        self.wait(f"{texts}", lambda: self.has("#view", *texts))

    def has(self, element: str, *texts: str) -> bool:
        shown = self.text(element)
        return all(text in shown for text in texts)

    def listed_volumes(self) -> int:
        return int(self.browser.evaluate("document.querySelectorAll('td a[href^=\"#volume/\"]').length"))

    def click(self, text: str) -> None:
        self.browser.evaluate(f"[...document.links].find((a) => a.textContent === {json.dumps(text)}).click()")

    def screenshot(self, name: str) -> None:
        self.browser.screenshot(self.screenshots / f"{name}.png")
        print(f"ok: {name}", flush=True)


def create_volumes(cluster: Cluster) -> None:
    image = cluster.directory / "image.raw"
    image.write_bytes(b"data" * (12 << 20))
    cluster.ubsctl(f"volume import database --from {image} --label app=shop")
    cluster.ubsctl("snapshot create database monday")
    for number in range(1, VOLUMES):
        cluster.ubsctl(f"volume create web-{number:02} --size 4MiB --shard 4MiB --wait")


def healthy(page: Dashboard) -> None:
    page.expect_banner("green", "healthy")
    page.expect_view(f"{VOLUMES} of {VOLUMES} healthy", "3 of 3 online", "storaged1/store.img")
    headings = page.browser.evaluate("[...document.querySelectorAll('#view > section > h2')].map((h) => h.firstChild.data)")
    assert headings.index("Servers") < headings.index("Volumes"), headings
    page.wait("three polls", lambda: page.has("#view") and fetches(page, "overview.json") >= 3)
    assert fetches(page, "volumes.json") + fetches(page, "status.json") == 0, page.browser.requests
    assert 0 < page.listed_volumes() < VOLUMES
    page.expect_view(f"0 of {VOLUMES} volumes have one", "Metadata backups: off", "Without a backup: database, web-01")
    page.expect_view("IOPS", "Bandwidth", "No host reports any IO")
    line = "document.querySelector('.graphs path').getBBox().width"
    page.wait("a line in the graph", lambda: bool(page.browser.evaluate(line) > 0))
    page.screenshot("healthy")

    page.click(f"Show all {VOLUMES} volumes")
    page.wait("all volumes", lambda: page.listed_volumes() == VOLUMES)
    polls = fetches(page, "overview.json")
    page.wait("two more polls", lambda: page.has("#view") and fetches(page, "overview.json") >= polls + 2)
    assert fetches(page, "volumes.json") < 3, page.browser.requests
    page.browser.evaluate("document.querySelector('#filter').focus()")
    page.browser.call("Input.insertText", text="app=shop")
    page.expect_view(f"1 of {VOLUMES}", "database")
    page.screenshot("volume-list")
    page.click("database")
    page.expect_view("3 of 3", "storaged3", "monday", "Moves", "Backups", "Pool")
    page.screenshot("volume-healthy")


def fetches(page: Dashboard, name: str) -> int:
    return sum(url.endswith(name) for url in page.browser.requests)


def s3_replica(page: Dashboard, cluster: Cluster) -> None:
    """Begins and ends on the page of the volume `database`."""
    config, bucket_file = cluster.directory / "ubsctl.toml", cluster.directory / "buckets" / "site.toml"
    config.touch()
    bucket_file.parent.mkdir(exist_ok=True)
    bucket_file.touch(0o600)
    bucket_file.write_text(start_s3_server())
    cluster.ubsctl("volume create archive --size 4MiB --shard 4MiB --replicas 1 --stride 1 --s3-replica site")
    page.expect_banner("amber", "archive")
    page.click("Overview")
    page.expect_view("archive", "1/1+S3")
    page.click("archive")
    page.expect_view("waiting-for-backup (bucket site)", "none yet")

    cluster.ubsctl(f"backup create archive --bucket site --config {config}")
    page.expect_view("in-sync (bucket site)", "S3 local data", "S3 gateway")
    page.expect_banner("green")
    assert not page.has("#view", "none yet")
    page.screenshot("s3-replica")
    page.click("Overview")
    page.expect_view(f"1 of {VOLUMES + 1} volumes have one", " ago")
    page.screenshot("backups")
    page.click("archive")

    bucket_file.unlink()
    page.expect_view("S3 problem", "buckets/site.toml")
    page.expect_banner("amber", "archive")
    page.screenshot("s3-replica-problem")
    cluster.ubsctl("volume delete archive --with-snapshots --now --yes")
    page.expect_banner("green")
    page.click("Overview")
    page.expect_view("database")
    page.click("database")
    page.expect_view("3 of 3", "monday")


def degraded(page: Dashboard, cluster: Cluster) -> None:
    cluster.dev("kill storaged2")
    page.expect_banner("amber", "storaged2", f"degraded volumes: {VOLUMES}")
    page.expect_view("degraded", "2 of 3")
    assert cluster.ubsctl("status -o name") == "attention\n"
    page.screenshot("volume-degraded")
    page.click("Overview")
    page.expect_view("2 of 3 online")
    page.screenshot("degraded")
    page.browser.emulate(420, "dark")
    assert page.browser.evaluate("document.documentElement.scrollWidth") <= 420
    page.screenshot("degraded-narrow-dark")
    page.browser.emulate(1280, "light")


def servers_down(page: Dashboard, cluster: Cluster) -> None:
    cluster.dev("kill storaged1")
    cluster.dev("kill storaged3")
    page.expect_banner("red", f"unavailable volumes: {VOLUMES}", "server storaged1", "server storaged3")
    assert cluster.ubsctl("status -o name") == "critical\n"
    page.screenshot("servers-down")
    for number in (1, 2, 3):
        cluster.dev(f"start storaged{number}")
    page.expect_banner("green")


def metad_down(page: Dashboard, cluster: Cluster) -> None:
    cluster.dev("kill metad2")
    cluster.dev("kill metad3")
    page.expect_banner("red", "no working leader", *cluster.setting("address")[1:])
    page.expect_view("1 of 3 members answer")
    status = json.loads(cluster.ubsctl("status -o json", code=1))
    assert (status["health"], len(status["silentMembers"])) == ("critical", 2), status
    page.screenshot("no-quorum")
    cluster.dev("start metad2")
    cluster.dev("start metad3")
    page.expect_banner("green")

    # The browser holds back every request, as a metad that hangs would.
    page.browser.call("Fetch.enable")
    page.expect_banner("red", "metad does not answer")
    page.browser.call("Fetch.disable")
    page.expect_banner("green")

    cluster.dev("kill metad1")
    page.expect_banner("red", "metad does not answer")
    assert page.browser.evaluate("getComputedStyle(document.querySelector('#view')).filter") == "grayscale(1)"
    assert "CRITICAL" in page.browser.evaluate("document.title")
    page.screenshot("metad-down")


def run(browser: Browser, cluster: Cluster, screenshots: Path) -> None:
    create_volumes(cluster)
    origin = f"http://{cluster.setting('metrics_listen')[0]}/"
    browser.open_tab()
    browser.emulate(1280, "light")
    browser.call("Page.navigate", url=origin)
    page = Dashboard(browser, screenshots)
    healthy(page)
    s3_replica(page, cluster)
    degraded(page, cluster)
    servers_down(page, cluster)
    metad_down(page, cluster)
    assert not browser.errors, browser.errors
    external = [url for url in browser.requests if not url.startswith((origin, "data:"))]
    assert not external, external


def main() -> int:
    chromium = find_chromium()
    if chromium is None:
        print("install chromium to test the dashboard")
        return 77
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as work:
        screenshots = Path(sys.argv[1] if len(sys.argv) > 1 else work)
        screenshots.mkdir(parents=True, exist_ok=True)
        cluster = Cluster(Path(work) / "cluster")
        browser = Browser(chromium, Path(work) / "profile")
        try:
            cluster.start()
            run(browser, cluster, screenshots)
        finally:
            browser.close()
            cluster.dev("down --wipe")
    return 0


if __name__ == "__main__":
    sys.exit(main())
