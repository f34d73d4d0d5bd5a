#!/usr/bin/env python3
"""Uses the actions of the dashboard in headless Chromium, with the keyboard only, on a secure cluster.

    tests/http-api/test_dashboard_actions.py [DIRECTORY_FOR_SCREENSHOTS]

UBS_DASHBOARD_VOLUMES is the number of volumes in the last step. Exit code 77: there is no Chromium.
"""

import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import MIB, ROOT, cluster, run_steps, serve, wait

sys.path.append(str(ROOT / "tests/dashboard"))
from browser import Browser, find_chromium
from test_dashboard import Dashboard

MANY = int(os.environ.get("UBS_DASHBOARD_VOLUMES", "5000"))
PHONE_WIDTH = 375
KEY_CODES = {"Tab": 9, "Enter": 13, "Escape": 27, " ": 32, "End": 35}


class Page(Dashboard):
    def press(self, key):
        text = {"text": {"Enter": "\r"}.get(key, key)} if key in ("Enter", " ") else {}
        for kind in ("keyDown", "keyUp"):
            self.browser.call("Input.dispatchKeyEvent", type=kind, key=key, windowsVirtualKeyCode=KEY_CODES[key], **text)

    def focused(self):
        return self.browser.evaluate("(({ ariaLabel, name, id, innerText }) => ariaLabel || name || id || innerText)(document.activeElement)")

    def tab_to(self, name):
        for _ in range(300):
            if self.focused() == name:
                return
            self.press("Tab")
        raise AssertionError(f"the Tab key does not reach {name}; the page shows:\n{self.text('body')}")

    def choose(self, name):
        named = f"[...document.querySelectorAll('a, button')].some((it) => (it.ariaLabel || it.innerText) === {json.dumps(name)})"
        self.wait(name, lambda: self.browser.evaluate(named))
        self.tab_to(name)
        self.press("Enter")

    def open(self, button):
        self.choose(button)
        self.wait("the dialog", lambda: self.text("dialog"))

    def fill(self, **values):
        for name, value in values.items():
            self.tab_to(name)
            if value is True:
                self.press(" ")
            else:
                self.browser.evaluate("document.activeElement.select()")
                self.browser.call("Input.insertText", text=value)

    def submit(self):
        self.tab_to(self.text("dialog [type=submit]"))
        self.press("Enter")

    def act(self, button, command, **values):
        self.open(button)
        self.fill(**values)
        assert self.has("dialog .command", f"ubsctl {command}"), self.text("dialog")
        self.submit()
        self.wait(f"the result of {button}", lambda: self.has("#notice", command) and not self.text("dialog"))

    def expect_refusal(self, *texts):
        self.submit()
        self.wait(f"a refusal with {texts}", lambda: self.has(".refusal", *texts))

    def dismiss(self):
        self.press("Escape")
        self.wait("the dialog to close", lambda: not self.text("dialog"))

    def expect_revision(self, api, name):
        def is_current():
            volume = api.ok(f"GET /v1/volumes/{name}")
            is_at_rest = (volume["state"], volume["pendingSnapshot"], volume["maintainedBy"]) == ("detached", "", "")
            return is_at_rest and self.browser.evaluate("state.detail?.body.volume.revision") == volume["revision"]

        self.wait(f"the current state of {name}", is_current)

    def fits(self):
        widths = "[document.documentElement.scrollWidth, document.querySelector('dialog')?.scrollWidth ?? 0]"
        assert max(self.browser.evaluate(widths)) <= PHONE_WIDTH


def signing_in(page, api, _):
    page.browser.call("Page.navigate", url=api.url)
    page.wait("the question for the token", lambda: page.has("dialog", "Sign in"))
    assert not page.text("#view")
    page.fill(token="wrong")
    page.expect_refusal("the token is wrong")
    page.screenshot("sign-in")
    page.fill(token=api.token)
    page.submit()
    page.expect_view("3 of 3 online")
    page.tab_to("Drain: storaged2")
    page.browser.evaluate("document.activeElement.isOld = true")
    page.wait("a redraw", lambda: not page.browser.evaluate("document.activeElement.isOld"))
    assert page.focused() == "Drain: storaged2"


def the_life_of_a_volume(page, api, it):
    page.open("Create volume")
    page.fill(name="<img src=x>", size="8MiB")
    page.expect_refusal('"<img src=x>" cannot be the name')
    assert not page.browser.evaluate("document.images.length")
    page.screenshot("create-refused")
    page.dismiss()
    assert page.focused() == "Create volume"
    page.act("Create volume", "volume create data --size 8MiB --replicas 3", name="data", size="8MiB")
    page.expect_view("3 of 3", "detached")
    page.act("Grow: data", "volume grow data --size 16MiB", size="16MiB")
    page.act("Limit IO: data", "volume set data --iops-max 500 --bytes-per-s-max 0", iops="500")
    page.act("Attach: data", "volume attach data --on dev")
    page.expect_view("16 MiB", "500", "Read IOPS")
    page.act("Take snapshot: data", "snapshot create data@first", name="first")
    it.add_bucket()
    page.act("Schedule backups: data", "schedule create data-daily --volume data --bucket site --at 02:30")
    page.expect_view("complete", "data-daily")
    it.ubsctl(f"schedule run data-daily --config {it.config}")
    page.expect_view("Backups in the buckets", "data@1")
    page.screenshot("volume")

    page.open("Roll back: first")
    page.fill(confirmation="data")
    page.expect_refusal("detach it first")
    page.dismiss()
    page.act("Detach: data", "volume detach data --from dev")
    page.expect_revision(api, "data")
    page.act("Roll back: first", "snapshot rollback data@first --yes", confirmation="data")
    page.expect_view("before-rollback-")
    page.act("Clone: first", "snapshot clone data@first copy", name="copy")
    page.expect_view("Clone of", "detached")


def deleting_and_restoring(page, api, it):
    page.expect_revision(api, "copy")
    page.open("Delete: copy")
    page.fill(confirmation="data")
    page.expect_refusal("type copy to confirm")
    page.screenshot("delete")
    it.ubsctl("volume attach copy --on dev --wait")
    it.ubsctl("volume detach copy --wait")
    page.fill(confirmation="copy")
    page.expect_refusal("has changed since this dialog was opened")
    page.dismiss()
    page.expect_revision(api, "copy")
    page.act("Delete: copy", "volume delete copy --yes --keep-for 7d", confirmation="copy")
    page.expect_view("In the trash until")
    page.tab_to("nav-volumes")
    page.press("Enter")
    page.expect_view("Trash", "Kept until")
    page.screenshot("trash")
    page.act("Restore: copy", "volume restore")
    page.wait("an empty trash", lambda: not page.has("#view", "Kept until"))
    page.choose("copy")
    page.expect_revision(api, "copy")
    page.act("Delete: copy", "volume delete copy", confirmation="copy")
    page.act("Delete permanently: copy", "volume delete", confirmation="copy")
    page.expect_view("does not exist any more")


def servers_on_a_phone(page, api, it):
    it.ubsctl("volume create single --size 4MiB --replicas 1 --server storaged1 --wait")
    page.browser.emulate(PHONE_WIDTH, "dark")
    page.tab_to("nav-overview")
    page.press("Enter")
    page.open("Maintenance: storaged1")
    page.expect_refusal("single")
    page.fits()
    page.screenshot("maintenance-refused-phone")
    page.dismiss()
    assert api.ok("GET /v1/servers/storaged1")["maintenanceUntilUnixMs"] == 0
    page.act("Maintenance: storaged2", "server maintenance storaged2 --for 1h")
    page.act("End maintenance: storaged2", "server maintenance storaged2 --end")
    page.act("Drain: storaged3", "server drain storaged3 --partly", partly=True)
    page.expect_view("draining")
    page.act("Cancel drain: storaged3", "server uncordon storaged3")
    page.choose("data")
    page.expect_view("Snapshots", "first")
    page.fits()
    page.screenshot("volume-phone")
    page.browser.emulate(1280, "light")


def a_viewer(page, _, it):
    with serve(it, "viewer") as api:
        page.browser.call("Page.navigate", url=f"{api.url}/#token={api.token}")
        page.choose("single")
        assert api.token not in page.browser.evaluate("location.href")
        page.open("Delete: single")
        page.fill(confirmation="single")
        page.expect_refusal("may not")
        page.screenshot("viewer-refused")
        page.dismiss()
    page.expect_banner("red", "ubsctl serve does not answer")
    assert it.json("volume show single")["state"] == "detached"


def many_volumes(page, api, it):
    def create(number):
        api.ok("POST /v1/volumes", {"name": f"vm-{number}", "sizeBytes": 4 * MIB, "replicas": 1})

    it.ubsctl("cluster limits --overcommit-percent 1000")
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(create, range(MANY)))
    wait("the volumes", lambda: "creating" not in api.ok("GET /v1/status")["volumes"], 900)
    page.browser.call("Page.navigate", url=f"{api.url}/#token={api.token}")
    page.expect_view(f"of {MANY + 2} healthy")
    page.screenshot("many-overview")
    page.choose(f"Show all {MANY + 2} volumes")
    page.expect_view("vm-1", "Create volume", "Newest backup")
    page.wait("the filter", lambda: page.browser.evaluate("!document.querySelector('#search').hidden"))
    page.browser.evaluate("document.querySelector('#filter').focus()")
    page.browser.call("Input.insertText", text=f"vm-{MANY - 1}")
    page.expect_view(f"1 of {MANY + 2}")
    page.screenshot("many-filtered")
    page.choose(f"vm-{MANY - 1}")
    page.act(f"Grow: vm-{MANY - 1}", "volume grow", size="12MiB")
    page.expect_view("12 MiB")


def main():
    chromium = find_chromium()
    if chromium is None:
        print("install chromium to test the dashboard")
        return 77
    with cluster("--store-bytes 4GiB") as it, serve(it, "admin") as api:
        screenshots = Path(sys.argv[1]) if len(sys.argv) > 1 else it.directory
        screenshots.mkdir(parents=True, exist_ok=True)
        browser = Browser(chromium, it.directory / "profile")
        try:
            browser.open_tab()
            browser.emulate(1280, "light")
            steps = [signing_in, the_life_of_a_volume, deleting_and_restoring, servers_on_a_phone, a_viewer, many_volumes]
            run_steps(steps, Page(browser, screenshots), api, it)
            assert not browser.errors, browser.errors
            assert all(url.startswith(("http://127.0.0.1:", "data:")) for url in browser.requests), browser.requests
        finally:
            browser.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
