"""Stands in for csi-snapshotter: creates and deletes the snapshot of each VolumeSnapshotContent."""

from .api import SNAPSHOT_CLASS, SNAPSHOT_CONTENT, Api, Object
from .control_loop import ControlLoop
from .driver import Driver

FINALIZER = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection"


class Snapshotter:
    def __init__(self, api: Api, driver: Driver) -> None:
        self.api, self.driver = api, driver

    def start(self) -> None:
        ControlLoop(self.api, SNAPSHOT_CONTENT, self.reconcile).start()

    def reconcile(self, content: Object) -> None:
        status = content.get("status", {})
        if "deletionTimestamp" in content["metadata"]:
            if "snapshotHandle" in status and content["spec"]["deletionPolicy"] == "Delete":
                self.driver.call("Controller/DeleteSnapshot", {"snapshot_id": status["snapshotHandle"]})
            self.api.set_finalizer(SNAPSHOT_CONTENT, content, FINALIZER, present=False)
        elif not status.get("readyToUse"):
            self.api.set_finalizer(SNAPSHOT_CONTENT, content, FINALIZER, present=True)
            self.create(content)

    def create(self, content: Object) -> None:
        spec = content["spec"]
        request = {
            "name": f"snapshot-{spec['volumeSnapshotRef']['uid']}",
            "source_volume_id": spec["source"]["volumeHandle"],
            "parameters": self.api.get(SNAPSHOT_CLASS, spec["volumeSnapshotClassName"]).get("parameters"),
        }
        snapshot = self.driver.call("Controller/CreateSnapshot", request)["snapshot"]
        is_ready = snapshot.get("ready_to_use", False)
        status = {"snapshotHandle": snapshot["snapshot_id"], "readyToUse": is_ready}
        self.api.patch_status(SNAPSHOT_CONTENT, content, status)
        if not is_ready:
            raise ValueError("the snapshot is not ready yet")
