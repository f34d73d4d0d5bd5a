"""Stands in for snapshot-controller: maintains a VolumeSnapshotContent for each VolumeSnapshot.

Usage: python3 -m sidecars.snapshot_controller SERVER CREDENTIALS_DIRECTORY
"""

import signal
import sys
from pathlib import Path

from .api import CLAIM, SNAPSHOT, SNAPSHOT_CLASS, SNAPSHOT_CONTENT, VOLUME, Api, Object
from .control_loop import ControlLoop

FINALIZER = "snapshot.storage.kubernetes.io/volumesnapshot-bound-protection"


def create_content(api: Api, snapshot: Object, name: str) -> None:
    metadata, spec = snapshot["metadata"], snapshot["spec"]
    claim = api.get(CLAIM, spec["source"]["persistentVolumeClaimName"], metadata["namespace"])
    volume = api.get(VOLUME, claim["spec"]["volumeName"])
    snapshot_class = api.get(SNAPSHOT_CLASS, spec["volumeSnapshotClassName"])
    new = {
        "driver": snapshot_class["driver"],
        "deletionPolicy": snapshot_class["deletionPolicy"],
        "source": {"volumeHandle": volume["spec"]["csi"]["volumeHandle"]},
        "volumeSnapshotClassName": spec["volumeSnapshotClassName"],
        "volumeSnapshotRef": {key: metadata[key] for key in ("name", "namespace", "uid")},
    }
    api.create(SNAPSHOT_CONTENT, {"metadata": {"name": name}, "spec": new})


def reconcile(api: Api, snapshot: Object) -> None:
    name = f"snapcontent-{snapshot['metadata']['uid']}"
    content = api.find(SNAPSHOT_CONTENT, name)
    if "deletionTimestamp" in snapshot["metadata"]:
        if content:
            api.delete(SNAPSHOT_CONTENT, content)
            raise ValueError("the content is not deleted yet")
        api.set_finalizer(SNAPSHOT, snapshot, FINALIZER, present=False)
    elif not snapshot.get("status", {}).get("readyToUse"):
        api.set_finalizer(SNAPSHOT, snapshot, FINALIZER, present=True)
        if not content:
            create_content(api, snapshot, name)
        if not content or not content.get("status", {}).get("readyToUse"):
            raise ValueError("the content is not ready yet")
        api.patch_status(SNAPSHOT, snapshot, {"boundVolumeSnapshotContentName": name, "readyToUse": True})


if __name__ == "__main__":
    API = Api(sys.argv[1], Path(sys.argv[2]))
    ControlLoop(API, SNAPSHOT, lambda snapshot: reconcile(API, snapshot)).start()
    signal.pause()
