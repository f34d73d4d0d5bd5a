"""Calls a function for every new or changed object of one kind, and repeats calls that fail."""

import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from .api import Api, Kind, Object

WORKERS = 10
RETRY_SECONDS = 1

logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
log = logging.getLogger("sidecar")


class ControlLoop:
    """At most one call runs for each object, and it gets the newest version that the watch has delivered."""

    def __init__(self, api: Api, kind: Kind, reconcile: Callable[[Object], None]) -> None:
        self.api, self.kind, self.reconcile = api, kind, reconcile
        self.lock = threading.Lock()
        self.newest: dict[str, Object] = {}
        self.running: set[str] = set()
        self.workers = ThreadPoolExecutor(WORKERS)

    def start(self) -> None:
        threading.Thread(target=self.watch, daemon=True).start()

    def watch(self) -> None:
        while True:
            try:
                for event in self.api.watch(self.kind):
                    self.on_event(event["type"], event["object"])
            except Exception:
                log.exception("cannot watch %s", self.kind.plural)
                time.sleep(RETRY_SECONDS)

    def on_event(self, event: str, changed: Object) -> None:
        uid = changed["metadata"]["uid"]
        with self.lock:
            if event == "DELETED":
                self.newest.pop(uid, None)
                return
            self.newest[uid] = changed
            if uid not in self.running:
                self.running.add(uid)
                self.workers.submit(self.work, uid)

    def work(self, uid: str) -> None:
        done = None
        while True:
            with self.lock:
                current = self.newest.get(uid)
                if current is None or current is done:
                    self.running.remove(uid)
                    return
            try:
                self.reconcile(current)
                done = current
            except Exception as error:  # noqa: BLE001 (every failure is logged and retried)
                log.warning("%s %s: %r", self.kind.name, current["metadata"]["name"], error)
                threading.Timer(RETRY_SECONDS, self.workers.submit, [self.work, uid]).start()
                return
