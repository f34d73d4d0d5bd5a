"""The cluster key is rotated under load, a deleted Secret is filled again, and a reinstalled release keeps the key."""

from cluster.cluster import Cluster
from cluster.common import expect, require, wait_for
from cluster.release import KEY_SECRET, Release, kubectl

from .access import wait_for_identities
from .workload import Workload, delete_workload


def wait_for_secret(release: Release) -> str:
    """Waits until the Secret has the keys that metad uses, and returns them."""

    def probe() -> str:
        key = kubectl("exec", "metad-0", "--", "ubsctl", "security", "key").strip()
        require(release.cluster_key() == key, "it has other contents")
        return key

    return wait_for("the key in its Secret", 120, probe, interval=1)


def run(cluster: Cluster, workload: Workload) -> None:
    release, writer = cluster.release, workload.writer("data")
    old = release.cluster_key()
    release.ubsctl("security", "rekey")
    release.save_cluster_key()
    wait_for_identities(cluster)
    release.ubsctl("security", "rekey", "--finish")
    wait_for("the end of the rotation", 120, lambda: require(len(wait_for_secret(release)) == len(old), "two keys"))
    new = release.cluster_key()
    expect(new != old, "the Secret still has the old key")
    release.save_cluster_key()
    workload.writer("new").finish()
    writer.finish()

    kubectl("delete", "secret", KEY_SECRET)
    release.helm("upgrade", "--reuse-values")
    expect(wait_for_secret(release) == new, "the key has changed after its Secret was deleted")

    delete_workload(cluster, workload.namespace)
    release.uninstall()
    expect(release.cluster_key() == new, "the key has not survived `helm uninstall`")
    release.helm("install", "--values", release.values_file)
    release.wait_until_healthy()
    wait_for_identities(cluster)
    Workload(cluster, workload.namespace).writer("reinstalled").finish()
