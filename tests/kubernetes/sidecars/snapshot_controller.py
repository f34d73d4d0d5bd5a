"""Stands in for snapshot-controller: maintains the content of each VolumeSnapshot and VolumeGroupSnapshot.

Usage: python3 -m sidecars.snapshot_controller SERVER CREDENTIALS_DIRECTORY
"""

import signal
import sys
from pathlib import Path

from .api import (
    CLAIM,
    GROUP,
    GROUP_CONTENT,
    SNAPSHOT,
    SNAPSHOT_CLASS,
    SNAPSHOT_CONTENT,
    VOLUME,
    Api,
    Object,
)
from .control_loop import ControlLoop

FINALIZER = "snapshot.storage.kubernetes.io/volumesnapshot-bound-protection"
# An annotation that names the content of a member of a group.
MEMBER_CONTENT = "test.ublkstor.io/content"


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
    metadata, source = snapshot["metadata"], snapshot["spec"]["source"]
    imported = source.get("volumeSnapshotContentName") or metadata.get("annotations", {}).get(MEMBER_CONTENT)
    name = imported or f"snapcontent-{metadata['uid']}"
    content = api.find(SNAPSHOT_CONTENT, name)
    if "deletionTimestamp" in metadata:
        if content and content["spec"]["deletionPolicy"] == "Delete":
            api.delete(SNAPSHOT_CONTENT, content)
            raise ValueError("the content is not deleted yet")
        api.set_finalizer(SNAPSHOT, snapshot, FINALIZER, present=False)
    elif not snapshot.get("status", {}).get("readyToUse"):
        api.set_finalizer(SNAPSHOT, snapshot, FINALIZER, present=True)
        if not content and not imported:
            create_content(api, snapshot, name)
        if not content or not content.get("status", {}).get("readyToUse"):
            raise ValueError("the content is not ready yet")
        api.patch_status(SNAPSHOT, snapshot, {"boundVolumeSnapshotContentName": name, "readyToUse": True})


def create_member(api: Api, group: Object, claim: str, handle: str) -> None:
    """The member is an imported snapshot that the group owns, so the garbage collector deletes it with the group."""
    metadata = group["metadata"]
    name = f"{metadata['uid']}-{claim}"
    spec = {"deletionPolicy": "Delete", "source": {"snapshotHandle": handle}}
    api.ensure(SNAPSHOT_CONTENT, {"metadata": {"name": name}, "spec": spec})
    owner = {"apiVersion": GROUP.version, "kind": GROUP.name, "name": metadata["name"], "uid": metadata["uid"]}
    own: Object = {"name": name, "namespace": metadata["namespace"], "ownerReferences": [owner]}
    own["annotations"] = {MEMBER_CONTENT: name}
    member = api.ensure(SNAPSHOT, {"metadata": own, "spec": {"source": {"persistentVolumeClaimName": claim}}})
    api.patch_status(SNAPSHOT, member, {"volumeGroupSnapshotName": metadata["name"]})


def reconcile_group(api: Api, group: Object) -> None:
    if "status" in group:
        return
    labels, name = group["spec"]["source"]["selector"]["matchLabels"], f"groupsnapcontent-{group['metadata']['uid']}"
    claims = {
        api.get(VOLUME, claim["spec"]["volumeName"])["spec"]["csi"]["volumeHandle"]: claim["metadata"]["name"]
        for claim in api.all(CLAIM, group["metadata"]["namespace"])
        if labels.items() <= claim["metadata"].get("labels", {}).items()
    }
    spec = {"source": {"volumeHandles": list(claims)}}
    content = api.ensure(GROUP_CONTENT, {"metadata": {"name": name}, "spec": spec})
    if "status" not in content:
        raise ValueError("the content is not ready yet")
    for member in content["status"]["volumeSnapshotInfoList"]:
        create_member(api, group, claims[member["volumeHandle"]], member["snapshotHandle"])
    api.patch_status(GROUP, group, {"boundVolumeGroupSnapshotContentName": name, "readyToUse": True})


if __name__ == "__main__":
    API = Api(sys.argv[1], Path(sys.argv[2]))
    ControlLoop(API, SNAPSHOT, lambda snapshot: reconcile(API, snapshot)).start()
    ControlLoop(API, GROUP, lambda group: reconcile_group(API, group)).start()
    signal.pause()
