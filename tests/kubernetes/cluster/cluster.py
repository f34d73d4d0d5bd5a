"""Starts the whole cluster, and describes its state after a failure."""

from sidecars.api import POD

from . import network
from .bucket import start_bucket
from .common import Failure, expect, run, say
from .control_plane import start_control_plane
from .node import CGROUPS, Node, is_ready
from .release import Release
from .setup import NODES, Setup

KINDS = "nodes,pods,jobs,pdb,csr,pvc,pv,csinodes,volumeattachments,volumesnapshots,volumesnapshotcontents"


class Cluster:
    def __init__(self, setup: Setup) -> None:
        links = run("ip", "-brief", "address", "show", "up")
        expect(not links, f"the network namespace is not new; start the test with run.sh: {links}")
        # This also hides the sockets of the machine's services.
        run("mount", "-t", "tmpfs", "-o", "mode=755", "run", "/run")
        run("mount", "--mkdir", "-t", "cgroup2", "cgroup2", CGROUPS)
        network.create_bridges()
        network.use_cluster_dns()
        self.setup = setup
        self.api = start_control_plane(setup)
        self.nodes = {name: Node(setup, name) for name in NODES}
        for node in self.nodes.values():
            node.start()
        start_bucket(setup)
        for node in self.nodes.values():
            node.wait_until_ready(self.api)
        self.release = Release(setup, self.api)

    def describe(self, name: str) -> None:
        """Prints the pods, the latest warnings and the logs of unready pods, and saves all objects."""

        def output(*command: str) -> str:
            try:
                return run(*command, timeout=30)
            except Failure as failure:
                return str(failure)

        state = self.setup.logs / f"{name}.yaml"
        state.write_text(output("kubectl", "get", f"{KINDS},events", "--all-namespaces", "--output=yaml"))
        print(output("kubectl", "get", "pods,pvc,volumeattachments", "--all-namespaces", "--output=wide"))
        warnings = ["--all-namespaces", "--field-selector=type=Warning", "--sort-by=.lastTimestamp"]
        print(*output("kubectl", "get", "events", *warnings).splitlines()[-15:], sep="\n")
        for pod in self.api.all(POD):
            if not is_ready(pod) and pod["status"]["phase"] != "Succeeded":
                which = ["--namespace", pod["metadata"]["namespace"], pod["metadata"]["name"]]
                print(output("kubectl", "logs", *which, "--all-containers", "--prefix", "--ignore-errors", "--tail=10"))
        try:
            print(self.release.ubsctl("status"))
        except Failure as failure:
            print(failure)
        say(f"all objects are in {state}, and the logs of the pods in {self.setup.logs}/NODE/pods")
