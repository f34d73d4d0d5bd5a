"""The requests with which Velero 1.18 takes, imports and deletes CSI snapshots."""

from dataclasses import dataclass

from cluster.common import require, wait_for
from sidecars.api import (
    GROUP,
    GROUP_CLASS,
    GROUP_CONTENT,
    SNAPSHOT,
    SNAPSHOT_CLASS,
    SNAPSHOT_CONTENT,
    ApiError,
    Kind,
    Object,
)

from .workload import TIMEOUT, Workload

GROUP_LABELS = {"velero.io/volume-group": "application"}
BOUND_FINALIZER = "snapshot.storage.kubernetes.io/volumesnapshot-bound-protection"
CONTENT_FINALIZER = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection"


@dataclass(frozen=True)
class Backup:
    """What Velero records of a snapshot. It keeps no object in Kubernetes."""

    handle: str
    size: str


class Velero:
    def __init__(self, workload: Workload) -> None:
        self.workload, self.api, self.namespace = workload, workload.api, workload.namespace

    def find_class(self, kind: Kind) -> str:
        label = f"velero.io/csi-{kind.name.removesuffix('Class').lower()}-class"
        (found,) = [one for one in self.api.all(kind) if one["metadata"].get("labels", {}).get(label) == "true"]
        return str(found["metadata"]["name"])

    def record(self, name: str) -> tuple[Backup, Object]:
        """Waits for a snapshot, and returns its record and its content."""
        status = self.workload.wait_until_ready(SNAPSHOT, name)["status"]
        content = self.api.get(SNAPSHOT_CONTENT, status["boundVolumeSnapshotContentName"])
        return Backup(content["status"]["snapshotHandle"], str(content["status"]["restoreSize"])), content

    def forget(self, kind: Kind, name: str, content_kind: Kind, content: Object) -> None:
        """Deletes the objects of a snapshot or a group, but not its data."""
        try:
            self.api.patch(content_kind, content, {"spec": {"deletionPolicy": "Retain"}})
            self.api.delete(content_kind, content)
            self.workload.remove(kind, name)
        except ApiError as error:
            # The snapshot controller can adopt a member of a group again, and then deletes its objects with the group.
            if error.code != 404:
                raise

        def are_deleted() -> None:
            left = self.api.find(kind, name, self.namespace) or self.api.find(content_kind, content["metadata"]["name"])
            require(not left, f"this still exists: {left}")

        wait_for(f"the deletion of {name}", TIMEOUT, are_deleted)

    def back_up(self, name: str, claim: str) -> Backup:
        self.workload.snapshot(name, claim, self.find_class(SNAPSHOT_CLASS))
        backup, content = self.record(name)
        self.forget(SNAPSHOT, name, SNAPSHOT_CONTENT, content)
        return backup

    def back_up_group(self, name: str, count: int) -> dict[str, Backup]:
        """Takes a group snapshot and dissolves it. Returns the backup of each of its `count` claims."""
        source = {"selector": {"matchLabels": GROUP_LABELS}}
        spec = {"volumeGroupSnapshotClassName": self.find_class(GROUP_CLASS), "source": source}
        self.workload.create(GROUP, name, spec)
        status = self.workload.wait_until_ready(GROUP, name)["status"]

        def members() -> list[str]:
            snapshots = self.api.all(SNAPSHOT, self.namespace)
            found = [one for one in snapshots if one.get("status", {}).get("volumeGroupSnapshotName") == name]
            require(len(found) == count, f"it has {len(found)}")
            return [one["metadata"]["name"] for one in found]

        records = {member: self.record(member) for member in wait_for("the members of the group", TIMEOUT, members)}
        backups = {}
        for member, (backup, _) in records.items():
            snapshot = self.api.get(SNAPSHOT, member, self.namespace)
            self.api.patch(SNAPSHOT, snapshot, {"metadata": {"ownerReferences": None, "finalizers": [BOUND_FINALIZER]}})
            backups[snapshot["spec"]["source"]["persistentVolumeClaimName"]] = backup
        group_content = self.api.get(GROUP_CONTENT, status["boundVolumeGroupSnapshotContentName"])
        self.forget(GROUP, name, GROUP_CONTENT, group_content)
        for member, (_, content) in records.items():
            self.forget(SNAPSHOT, member, SNAPSHOT_CONTENT, content)
        return backups

    def create_content(self, name: str, backup: Backup, policy: str, *finalizers: str) -> Object:
        spec = {
            "driver": "csi.ublkstor.io",
            "deletionPolicy": policy,
            "source": {"snapshotHandle": backup.handle},
            "volumeSnapshotRef": {"name": name, "namespace": self.namespace},
        }
        return self.api.create(SNAPSHOT_CONTENT, {"metadata": {"name": name, "finalizers": finalizers}, "spec": spec})

    def import_snapshot(self, name: str, backup: Backup, policy: str) -> Object:
        """Creates new objects for a snapshot, and returns it as the source for a claim."""
        self.create_content(name, backup, policy)
        self.workload.create(SNAPSHOT, name, {"source": {"volumeSnapshotContentName": name}})
        return self.workload.snapshot_source(name)

    def restore(self, claim: str, backup: Backup, storage_class: str) -> None:
        """The claim requests the size from the time of the backup."""
        self.workload.claim(claim, backup.size, storage_class, self.import_snapshot(claim, backup, "Retain"))
        self.forget(SNAPSHOT, claim, SNAPSHOT_CONTENT, self.api.get(SNAPSHOT_CONTENT, claim))

    def delete(self, name: str, backup: Backup) -> None:
        """Deletes the data of a backup through a copy of its saved content, which has the finalizer."""
        content = self.create_content(name, backup, "Delete", CONTENT_FINALIZER)

        def is_imported() -> None:
            found = self.api.get(SNAPSHOT_CONTENT, name)
            require(found.get("status", {}).get("readyToUse"), f"it is {found}")

        wait_for(f"the content {name}", TIMEOUT, is_imported)
        self.api.delete(SNAPSHOT_CONTENT, content)
