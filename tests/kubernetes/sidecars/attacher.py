"""Stands in for csi-attacher: attaches and detaches volumes as their VolumeAttachments request."""

import threading
import time

from .api import ATTACHMENT, CSI_NODE, VOLUME, Api, Object
from .control_loop import ControlLoop, log
from .driver import Driver, capability

FINALIZER = "external-attacher/csi-ublkstor-io"
# The arguments of the detach are saved in the VolumeAttachment, because the CSINode and the PersistentVolume may be
# deleted first.
NODE_ID = "csi.alpha.kubernetes.io/node-id"
VOLUME_ID = "test.ublkstor.io/volume-id"
# The real sidecar compares the attachments with the driver's list once a minute.
COMPARE_SECONDS = 15


class Attacher:
    def __init__(self, api: Api, driver: Driver) -> None:
        self.api, self.driver = api, driver

    def start(self) -> None:
        ControlLoop(self.api, ATTACHMENT, self.reconcile).start()
        threading.Thread(target=self.compare_periodically, daemon=True).start()

    def compare_periodically(self) -> None:
        while True:
            time.sleep(COMPARE_SECONDS)
            try:
                self.repeat_lost_attachments()
            except Exception:  # noqa: BLE001 (every failure is logged and retried)
                log.exception("cannot compare the attachments with the driver's list")

    def repeat_lost_attachments(self) -> None:
        """Attaches volumes again that the driver no longer lists on their node, as after a restore of metad."""
        attached = [attachment for attachment in self.api.all(ATTACHMENT) if attachment["status"]["attached"]]
        if not attached:
            return
        entries = self.driver.call("Controller/ListVolumes", {}).get("entries", [])
        nodes = {entry["volume"]["volume_id"]: entry["status"].get("published_node_ids", []) for entry in entries}
        for attachment in attached:
            saved = attachment["metadata"]["annotations"]
            is_lost = saved[VOLUME_ID] in nodes and saved[NODE_ID] not in nodes[saved[VOLUME_ID]]
            if is_lost and "deletionTimestamp" not in attachment["metadata"]:
                self.api.patch_status(ATTACHMENT, attachment, {"attached": False})

    def reconcile(self, attachment: Object) -> None:
        if "deletionTimestamp" in attachment["metadata"]:
            self.detach(attachment)
        elif not attachment["status"]["attached"]:
            self.attach(attachment)

    def attach(self, attachment: Object) -> None:
        volume = self.api.get(VOLUME, attachment["spec"]["source"]["persistentVolumeName"])["spec"]
        drivers = self.api.get(CSI_NODE, attachment["spec"]["nodeName"])["spec"]["drivers"] or []
        node_id = {driver["name"]: driver["nodeID"] for driver in drivers}[self.driver.name]
        csi = volume["csi"]
        annotations = {NODE_ID: node_id, VOLUME_ID: csi["volumeHandle"]}
        self.api.patch(ATTACHMENT, attachment, {"metadata": {"annotations": annotations, "finalizers": [FINALIZER]}})
        request = {
            "volume_id": csi["volumeHandle"],
            "node_id": node_id,
            "volume_capability": capability(volume, csi["fsType"]),
            "volume_context": csi.get("volumeAttributes"),
        }
        context = self.driver.call("Controller/ControllerPublishVolume", request).get("publish_context")
        self.api.patch_status(ATTACHMENT, attachment, {"attached": True, "attachmentMetadata": context})

    def detach(self, attachment: Object) -> None:
        if FINALIZER in attachment["metadata"].get("finalizers", []):
            saved = attachment["metadata"]["annotations"]
            request = {"volume_id": saved[VOLUME_ID], "node_id": saved[NODE_ID]}
            self.driver.call("Controller/ControllerUnpublishVolume", request)
            self.api.set_finalizer(ATTACHMENT, attachment, FINALIZER, present=False)
