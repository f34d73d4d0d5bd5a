"""The servers move to a storage network under load, and the data of an attached volume follows them."""

from cluster.cluster import Cluster
from cluster.common import expect
from cluster.network import storage_address_of, storage_bytes_sent_to
from cluster.release import TIMEOUT, kubectl
from cluster.setup import NODES

from .workload import FILE_BYTES, Workload


def run(cluster: Cluster, workload: Workload) -> None:
    release, writer = cluster.release, workload.writer("data")
    release.upgrade(",".join(f"storaged.nodes.{node}.advertise={storage_address_of(node)}" for node in NODES))
    kubectl("rollout", "status", "daemonset/storaged", f"--timeout={TIMEOUT}s")
    release.wait_until_healthy()
    for server in release.ubsctl("server", "ls")["items"]:
        expect(server["address"] == f"{storage_address_of(server['name'])}:4420", f"the server is {server}")

    before = {node: storage_bytes_sent_to(node) for node in NODES if node != writer.node}
    checksum = writer.write_file()
    for node, earlier in before.items():
        sent = storage_bytes_sent_to(node) - earlier
        expect(sent >= FILE_BYTES, f"{node} has received only {sent} bytes over the storage network")
    writer.check_files([checksum])
    writer.finish()
