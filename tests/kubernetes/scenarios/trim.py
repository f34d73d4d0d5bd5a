"""The periodic trim returns the space of deleted files and keeps all other data. ext4 reserves nothing for root."""

from cluster.cluster import Cluster
from cluster.common import expect, require, wait_for
from cluster.release import kubectl

from .workload import TIMEOUT, ClaimPod, Workload, Writer

FILE_BYTES = 32 << 20


def check_trim(cluster: Cluster, writer: Writer) -> None:
    def used_bytes() -> int:
        return int(cluster.release.ubsctl("volume", "space", writer.volume)["logicalLiveBytes"])

    writer.shell(f"head --bytes {FILE_BYTES} /dev/urandom > /data/deleted")
    checksum = writer.write_file()
    full = used_bytes()
    writer.shell("rm /data/deleted; sync --file-system /data")

    def is_freed() -> None:
        freed = full - used_bytes()
        require(freed > FILE_BYTES * 3 // 4, f"{freed} bytes were freed")

    wait_for(f"the trim of {writer.claim}", TIMEOUT, is_freed, interval=1)
    writer.check_files([checksum])
    writer.finish()


def run(cluster: Cluster, workload: Workload) -> None:
    for name in ("untrimmed", "s3"):
        workload.claim(name, storage_class=f"ublkstor-{name}")
        ClaimPod(workload, name).write_file()
    ext4 = workload.writer("ext4")
    total, free, available = map(int, ext4.shell("stat --file-system --format '%b %f %a' /data").split())
    # The kernel keeps about 2 % for its own use. The default for root is another 5 %.
    expect(free - available < total * 0.04, f"{free - available} of {total} blocks are reserved")
    # The new plugins get no call for the volumes that are already mounted.
    kubectl("delete", "pods", "--selector=app=ubs-csi-node")
    check_trim(cluster, ext4)
    check_trim(cluster, workload.writer("xfs", "320Mi", "ublkstor-xfs"))
    log = kubectl("logs", "--selector=app=ubs-csi-node", "--container=driver", "--tail=-1")
    trims = "".join(line for line in log.splitlines() if "trimmed the file system" in line)
    trimmed = {volume["labels"]["claim"] for volume in cluster.release.volumes().values() if volume["id"] in trims}
    expect(trimmed == {"ext4", "xfs"}, f"the plugins have trimmed {trimmed}")
