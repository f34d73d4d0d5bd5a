"""The claims, snapshots and pods of one scenario, in a namespace of their own."""

import json
from pathlib import Path

from cluster.cluster import Cluster
from cluster.common import expect, require, run, say, wait_for
from cluster.images import WORKLOAD
from cluster.node import is_ready
from sidecars.api import (
    ATTACHMENT,
    CLAIM,
    NAMESPACE,
    POD,
    SNAPSHOT,
    STATEFUL_SET,
    VOLUME,
    Kind,
    Object,
)

TIMEOUT = 180
SIZE = "128Mi"
FILE_BYTES = 2 << 20
IDLE = "trap exit TERM; sleep infinity & wait"
# The journal of a writer grows by this much in a few seconds.
PROGRESS_BYTES = 4096


class Workload:
    def __init__(self, cluster: Cluster, namespace: str) -> None:
        self.cluster, self.api, self.namespace = cluster, cluster.api, namespace
        self.api.create(NAMESPACE, {"metadata": {"name": namespace}})

    def create(self, kind: Kind, name: str, spec: Object) -> None:
        self.api.create(kind, {"metadata": {"name": name, "namespace": self.namespace}, "spec": spec})

    def remove(self, kind: Kind, name: str) -> None:
        self.api.delete(kind, self.api.get(kind, name, self.namespace))

    def request(
        self,
        name: str,
        size: str,
        storage_class: str = "ublkstor",
        source: Object | None = None,
        mode: str = "ReadWriteOnce",
    ) -> None:
        spec = {"accessModes": [mode], "resources": {"requests": {"storage": size}}}
        self.create(CLAIM, name, spec | {"storageClassName": storage_class, "dataSource": source})

    def claim(self, name: str, size: str = SIZE, storage_class: str = "ublkstor", source: Object | None = None) -> str:
        """Creates a claim, waits until it is bound, and returns the name of its volume."""
        self.request(name, size, storage_class, source)
        return self.wait_until_bound(name)

    def wait_until_bound(self, name: str, seconds: float = TIMEOUT) -> str:
        def probe() -> str:
            claim = self.api.get(CLAIM, name, self.namespace)
            require(claim["status"]["phase"] == "Bound", f"it is {claim['status']['phase']}")
            return str(claim["spec"]["volumeName"])

        return wait_for(f"the binding of the claim {name}", seconds, probe)

    def delete_claim(self, name: str) -> None:
        """Deletes a claim, and waits until the driver has deleted its volume."""
        volume = self.api.get(CLAIM, name, self.namespace)["spec"]["volumeName"]
        self.remove(CLAIM, name)
        wait_for(f"the deletion of {name}", TIMEOUT, lambda: require(not self.api.find(VOLUME, volume), "it exists"))

    def snapshot(self, name: str, claim: str, snapshot_class: str = "ublkstor") -> Object:
        """Takes a snapshot, and returns it as the source for a claim."""
        spec = {"volumeSnapshotClassName": snapshot_class, "source": {"persistentVolumeClaimName": claim}}
        self.create(SNAPSHOT, name, spec)
        return self.snapshot_source(name)

    def snapshot_source(self, name: str) -> Object:
        self.wait_until_ready(SNAPSHOT, name)
        return {"apiGroup": "snapshot.storage.k8s.io", "kind": SNAPSHOT.name, "name": name}

    def wait_until_ready(self, kind: Kind, name: str) -> Object:
        def probe() -> Object:
            found = self.api.get(kind, name, self.namespace)
            require(found.get("status", {}).get("readyToUse"), f"its status is {found.get('status')}")
            return found

        return wait_for(f"the {kind.name} {name}", TIMEOUT, probe)

    def writer(self, claim: str, size: str = SIZE, storage_class: str = "ublkstor") -> "Writer":
        """Creates an empty volume, and a pod that writes and verifies data on it."""
        return Writer(self, claim, self.claim(claim, size, storage_class))


def delete_workload(cluster: Cluster, namespace: str) -> None:
    """Deletes a namespace, and checks that its volumes disappear from Kubernetes and from metad."""
    run("kubectl", "delete", "namespace", namespace, "--ignore-not-found", "--wait=false")

    def probe() -> None:
        require(not cluster.api.find(NAMESPACE, namespace), "the namespace still exists")
        left = [volume["metadata"]["name"] for volume in cluster.api.all(VOLUME) if "csi" in volume["spec"]]
        require(not left, f"these PersistentVolumes still exist: {left}")
        volumes = [*cluster.release.volumes(), *cluster.release.retired_volumes()]
        require(not volumes, f"metad still has {volumes}")

    wait_for("the deletion of all volumes", TIMEOUT, probe, interval=1)


class ClaimPod:
    """The only pod of a StatefulSet, with a claim at /data and a directory of the test at /results."""

    def __init__(
        self, workload: Workload, claim: str, script: str = IDLE, node: str = "", read_only: bool = False
    ) -> None:
        self.workload, self.claim, self.name = workload, claim, f"{claim}-0"
        relative = Path("results", workload.namespace, claim)
        self.results = workload.cluster.setup.shared / relative
        self.results.mkdir(parents=True)
        data = {"name": "data", "mountPath": "/data", "readOnly": read_only}
        mounts = [data, {"name": "results", "mountPath": "/results"}]
        container = {"name": "main", "image": WORKLOAD, "command": ["sh", "-c", script], "volumeMounts": mounts}
        pod = {
            "automountServiceAccountToken": False,
            "containers": [container],
            "nodeSelector": {"kubernetes.io/hostname": node} if node else {},
            "volumes": [
                {"name": "data", "persistentVolumeClaim": {"claimName": claim, "readOnly": read_only}},
                {"name": "results", "hostPath": {"path": f"/shared/{relative}"}},
            ],
        }
        labels = {"claim": claim}
        template = {"metadata": {"labels": labels}, "spec": pod}
        workload.create(STATEFUL_SET, claim, {"selector": {"matchLabels": labels}, "template": template})
        self.uid = self.node = ""
        self.wait_for_new_pod()

    def wait_for_new_pod(self, seconds: int = TIMEOUT) -> None:
        def probe() -> None:
            pod = self.workload.api.find(POD, self.name, self.workload.namespace) or {}
            require(pod and pod["metadata"]["uid"] != self.uid, "it has not been created")
            require(is_ready(pod), f"it is {pod['status']['phase']}")
            self.uid, self.node = pod["metadata"]["uid"], pod["spec"]["nodeName"]

        wait_for(f"the pod {self.name}", seconds, probe)

    def shell(self, script: str) -> str:
        return run("kubectl", "--namespace", self.workload.namespace, "exec", self.name, "--", "sh", "-ec", script)

    def write_file(self) -> str:
        """Fills the file that has the claim's name with new data, and returns its line for sha256sum."""
        file = f"/data/{self.claim}"
        return self.shell(f"head -c {FILE_BYTES} /dev/urandom > {file}; sync --file-system /data; sha256sum {file}")

    def check_files(self, checksums: list[str]) -> None:
        """Reads the files from the volume, bypassing the page cache."""
        for line in checksums:
            checksum, file = line.split()
            found = self.shell(f"dd if={file} bs=1M iflag=direct | sha256sum").split()[0]
            expect(found == checksum, f"{file} in the claim {self.claim} has the checksum {found}, not {checksum}")

    def write_sample(self, seed: int) -> None:
        """Overwrites a part of the file /data/sample and flushes it. The journal records what the file must contain."""
        self.shell(
            "[ -e /data/sample ] || dd if=/dev/zero of=/data/sample bs=1M count=4 conv=fsync\n"
            f"ubs-verify write /data/sample --journal /results/sample.journal --fresh --ops 300 --seed {seed}\n"
            "sync --file-system /data"
        )

    def sample_journal(self) -> bytes:
        return (self.results / "sample.journal").read_bytes()

    def check_sample(self, journal: bytes) -> None:
        """Checks that /data/sample has exactly the writes of this journal, which then becomes the pod's own."""
        (self.results / "sample.journal").write_bytes(journal)
        self.shell("ubs-verify check /data/sample --journal /results/sample.journal --since clean")

    def delete(self) -> None:
        self.workload.remove(STATEFUL_SET, self.claim)


class Writer(ClaimPod):
    """A pod that runs writer.sh."""

    def __init__(self, workload: Workload, claim: str, volume: str, node: str = "") -> None:
        super().__init__(workload, claim, Path(__file__).with_name("writer.sh").read_text(), node)
        self.volume = volume
        self.wait_for_progress()

    def reports(self) -> str:
        return "".join(f"{path.name}: {path.read_text()}" for path in sorted(self.results.glob("*.json")))

    def wait_for_progress(self) -> None:
        def journal_bytes() -> int:
            expect(not (self.results / "exit-code").exists(), f"the writer has stopped: {self.reports()}")
            journal = self.results / "live.journal"
            return journal.stat().st_size if journal.exists() else 0

        goal = journal_bytes() + PROGRESS_BYTES
        wait_for("IO of the writer", TIMEOUT, lambda: require(journal_bytes() >= goal, "its journal does not grow"))

    def finish(self) -> None:
        """Stops the writer, which then reads all its data. It must have seen no IO error and no wrong block."""
        self.wait_for_progress()
        pod = self.workload.api.get(POD, self.name, self.workload.namespace)
        restarts = pod["status"]["containerStatuses"][0]["restartCount"]
        expect(pod["metadata"]["uid"] == self.uid and restarts == 0, f"the pod {self.name} was restarted")
        self.shell('kill "$(cat /tmp/pid)"')
        exit_code = self.results / "exit-code"
        wait_for("the writer's final check", TIMEOUT, lambda: require(exit_code.exists(), "it is still running"))
        expect(exit_code.read_text() == "0\n", f"the writer exited with {exit_code.read_text()}{self.reports()}")
        report, _ = json.JSONDecoder().raw_decode((self.results / "live.json").read_text())
        expect(report["writes"] and report["reads"] and report["flushes"], f"the writer was idle: {report}")
        say(f"the writer made {report['writes']} writes; its longest IO took {report['longestIoMs']} ms")

    def restart(self) -> None:
        self.stop()
        self.start()

    def scale(self, replicas: int) -> None:
        stateful_set = self.workload.api.get(STATEFUL_SET, self.claim, self.workload.namespace)
        self.workload.api.patch(STATEFUL_SET, stateful_set, {"spec": {"replicas": replicas}})

    def stop(self) -> None:
        """After `finish`: deletes the pod and detaches the volume."""
        api = self.workload.api

        def is_detached() -> None:
            volumes = [attachment["spec"]["source"]["persistentVolumeName"] for attachment in api.all(ATTACHMENT)]
            require(self.volume not in volumes, "its VolumeAttachment still exists")

        self.scale(0)
        wait_for("the detach", TIMEOUT, is_detached)

    def start(self) -> None:
        """Starts a new pod, which checks and continues the journal."""
        (self.results / "exit-code").unlink()
        self.scale(1)
        self.wait_for_new_pod()
        self.wait_for_progress()
