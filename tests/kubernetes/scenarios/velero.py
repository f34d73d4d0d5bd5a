"""Velero's backups and restores have the right data and leave nothing: snapshots, groups and the data mover."""

import shutil

from cluster.cluster import Cluster
from cluster.common import expect, require, wait_for
from sidecars.api import CLAIM, SNAPSHOT, bytes_of

from .velero_steps import GROUP_LABELS, Velero
from .workload import TIMEOUT, ClaimPod, Workload, Writer

# The overcommit limit of the stores allows three volumes of this size.
LARGE = "3Gi"
# The options `storageClass` and `readOnly` of backupPVC.
BACKUP_CLAIMS = [("ublkstor", False), ("ublkstor", True), ("ublkstor-backup", False), ("ublkstor-backup", True)]


def check_and_delete(pod: ClaimPod, checksum: str) -> None:
    pod.check_files([checksum])
    pod.delete()
    pod.workload.delete_claim(pod.claim)


def restore_after_expansion(cluster: Cluster, velero: Velero, writer: Writer) -> None:
    checksum = writer.write_file()
    backup = velero.back_up("small", writer.claim)
    writer.write_file()
    claim = cluster.api.get(CLAIM, writer.claim, velero.namespace)
    cluster.api.patch(CLAIM, claim, {"spec": {"resources": {"requests": {"storage": "400Mi"}}}})

    def has_grown() -> None:
        size = cluster.release.volumes()[writer.volume]["sizeBytes"]
        require(size == bytes_of("400Mi"), f"it has {size} bytes")

    wait_for("the growth of the volume", TIMEOUT, has_grown, interval=1)
    velero.restore("restored", backup, "ublkstor-xfs")
    check_and_delete(ClaimPod(velero.workload, "restored"), checksum)
    velero.delete("expired", backup)


def restore_group(velero: Velero, pods: list[ClaimPod]) -> None:
    claims = {pod.claim: velero.api.get(CLAIM, pod.claim, velero.namespace) for pod in pods}
    for claim in claims.values():
        velero.api.patch(CLAIM, claim, {"metadata": {"labels": GROUP_LABELS}})
    checksums = {pod.claim: pod.write_file() for pod in pods}
    backups = velero.back_up_group("group", len(pods))
    for pod in pods:
        pod.write_file()
        name, backup = f"restored-{pod.claim}", backups[pod.claim]
        velero.restore(name, backup, claims[pod.claim]["spec"]["storageClassName"])
        check_and_delete(ClaimPod(velero.workload, name), checksums[pod.claim])
        velero.delete(f"expired-{pod.claim}", backup)


def move_data(velero: Velero, source: ClaimPod) -> None:
    workload = velero.workload
    for night, (storage_class, read_only) in enumerate(BACKUP_CLAIMS):
        name, checksum = f"night{night}", source.write_file()
        backup = velero.back_up(f"{name}-source", source.claim)
        source.write_file()
        mode = "ReadOnlyMany" if read_only else "ReadWriteOnce"
        workload.request(name, backup.size, storage_class, velero.import_snapshot(name, backup, "Delete"), mode)
        workload.wait_until_bound(name)
        upload = ClaimPod(workload, name, read_only=read_only)
        upload.shell(f"cp /data/{source.claim} /results")
        check_and_delete(upload, checksum)
        workload.remove(SNAPSHOT, name)

    # The data mover restores into a blank claim.
    workload.claim("download", LARGE)
    download = ClaimPod(workload, "download")
    shutil.copy(upload.results / source.claim, download.results)
    download.shell(f"cp /results/{source.claim} /data; sync --file-system /data")
    download.check_files([checksum])


def run(cluster: Cluster, workload: Workload) -> None:
    release, velero = cluster.release, Velero(workload)
    writer = workload.writer("data", "320Mi", "ublkstor-xfs")
    workload.claim("large", LARGE)
    large = ClaimPod(workload, "large")
    restore_after_expansion(cluster, velero, writer)
    restore_group(velero, [writer, large])

    def has_no_snapshots() -> None:
        left = release.ubsctl("snapshot", "ls")["items"]
        require(not left, f"metad has {left}")

    wait_for("the deletion of the backups", TIMEOUT, has_no_snapshots, interval=1)

    release.ubsctl("cluster", "limits", "--keep-deleted", "7d")
    try:
        move_data(velero, large)
    finally:
        release.ubsctl("cluster", "limits", "--keep-deleted", "0s")
        trash = [one["id"] for one in release.ubsctl("volume", "ls", "--deleted")["items"] if one["deletedUnixMs"]]
        for volume in trash:
            release.ubsctl("volume", "delete", volume, "--now", "--yes")
    expect(trash, "no volume of the data mover went to the trash")
    writer.finish()
