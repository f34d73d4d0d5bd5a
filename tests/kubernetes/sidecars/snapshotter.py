"""Stands in for csi-snapshotter: creates, imports and deletes snapshots, and creates group snapshots."""

from .api import GROUP_CONTENT, SNAPSHOT_CLASS, SNAPSHOT_CONTENT, Api, Object
from .control_loop import ControlLoop
from .driver import Driver

FINALIZER = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection"


class Snapshotter:
    def __init__(self, api: Api, driver: Driver) -> None:
        self.api, self.driver = api, driver

    def start(self) -> None:
        ControlLoop(self.api, SNAPSHOT_CONTENT, self.reconcile).start()
        ControlLoop(self.api, GROUP_CONTENT, self.create_group).start()

    def reconcile(self, content: Object) -> None:
        status = content.get("status", {})
        if "deletionTimestamp" in content["metadata"]:
            # The real sidecar never deletes a snapshot that the driver has listed as a member of a group.
            is_independent = "snapshotHandle" in status and "volumeGroupSnapshotHandle" not in status
            if is_independent and content["spec"]["deletionPolicy"] == "Delete":
                self.driver.call("Controller/DeleteSnapshot", {"snapshot_id": status["snapshotHandle"]})
            self.api.set_finalizer(SNAPSHOT_CONTENT, content, FINALIZER, present=False)
        elif not status.get("readyToUse"):
            self.api.set_finalizer(SNAPSHOT_CONTENT, content, FINALIZER, present=True)
            snapshot = self.create_or_find(content["spec"])
            status = {
                "snapshotHandle": snapshot["snapshot_id"],
                "readyToUse": snapshot.get("ready_to_use", False),
                "restoreSize": int(snapshot["size_bytes"]),
            }
            if "group_snapshot_id" in snapshot:
                status["volumeGroupSnapshotHandle"] = snapshot["group_snapshot_id"]
            self.api.patch_status(SNAPSHOT_CONTENT, content, status)
            if not status["readyToUse"]:
                raise ValueError("the snapshot is not ready yet")

    def create_or_find(self, spec: Object) -> Object:
        if handle := spec["source"].get("snapshotHandle"):
            (entry,) = self.driver.call("Controller/ListSnapshots", {"snapshot_id": handle})["entries"]
            return dict(entry["snapshot"])
        request = {
            "name": f"snapshot-{spec['volumeSnapshotRef']['uid']}",
            "source_volume_id": spec["source"]["volumeHandle"],
            "parameters": self.api.get(SNAPSHOT_CLASS, spec["volumeSnapshotClassName"]).get("parameters"),
        }
        return dict(self.driver.call("Controller/CreateSnapshot", request)["snapshot"])

    def create_group(self, content: Object) -> None:
        if "status" in content:
            return
        request = {"name": content["metadata"]["name"], "source_volume_ids": content["spec"]["source"]["volumeHandles"]}
        group = self.driver.call("GroupController/CreateVolumeGroupSnapshot", request)["group_snapshot"]
        if not group.get("ready_to_use"):
            raise ValueError("the group is not ready yet")
        members = [
            {"volumeHandle": one["source_volume_id"], "snapshotHandle": one["snapshot_id"]}
            for one in group["snapshots"]
        ]
        self.api.patch_status(GROUP_CONTENT, content, {"volumeSnapshotInfoList": members})
