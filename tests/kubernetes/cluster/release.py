"""The Helm release of ublkstor, and the commands with which an operator inspects it."""

import base64
import json
import shutil
from pathlib import Path

from sidecars.api import CSI_NODE, POD, SECRET, Api, Object

from .bucket import BUCKET_FILE
from .common import (
    CHART,
    Argument,
    Failure,
    attempt,
    expect,
    require,
    run,
    wait_for,
)
from .images import PRODUCT, SIDECARS, sidecar_image
from .node import is_ready
from .setup import NODES, Setup

NAME = NAMESPACE = "ublkstor"
LOCK = "ubs-drain-lock"
METAD = ",".join(f"metad-{ordinal}.metad.{NAMESPACE}.svc:7700" for ordinal in range(len(NODES)))
# The applications that have one pod for each node.
ON_EVERY_NODE = ["metad", "storaged", "clientd", "ubs-csi-node", LOCK]
DEPLOYMENTS = ["ubs-csi-controller", "ubs-backups", "ubs-drain-guard"]
KEY_SECRET = "ublkstor-cluster-key"
TIMEOUT = 420


def released_values(setup: Setup) -> Object:
    """The values that the chart of release 0.3 accepts too."""
    return {
        "image": {"repository": PRODUCT},
        "metad": {"storage": {"nodes": NODES}},
        "storaged": {"nodes": {node: {"stores": [{"file": "store.img", "size": "4GiB"}]} for node in NODES}},
        "clientd": {"ublk": False, "updateStrategy": "RollingUpdate"},
        "csi": {
            "node": {"hostSocket": "/run/ublkstor/devices.sock"},
            # The stand-ins have no leader election.
            "controller": {} if setup.real_sidecars else {"replicas": 1},
            "sidecars": {name: {"image": sidecar_image(name)} for name in SIDECARS},
        },
        "storageClasses": {"ublkstor-xfs": {"parameters": {"replicas": "3", "csi.storage.k8s.io/fstype": "xfs"}}},
        "snapshotClass": {"enabled": True},
        "groupSnapshotClass": {"enabled": True},
        "backups": {
            "secretName": "buckets",
            "metadataBucket": "site",
            "tokenAudience": "test",
            "schedules": {"often": {"bucket": "site", "every": "1m", "selector": {"claim": "scheduled"}}},
        },
    }


def values(setup: Setup) -> Object:
    new = released_values(setup)
    # Every scenario verifies its data while trims run.
    new["csi"]["node"]["trimIntervalSeconds"] = 10
    new["storaged"]["nodes"][NODES[0]]["stores"][0]["checksumCache"] = "8MiB"
    new["snapshotClass"]["default"] = True
    new["storageClasses"] |= {
        "ublkstor-strict": {"parameters": {"replicas": "3", "minInSync": "2", "allowDegraded": "false"}},
        "ublkstor-untrimmed": {"parameters": {"replicas": "3", "trim": "false"}},
        "ublkstor-s3": {"parameters": {"replicas": "1", "s3Replica": "site"}},
        "ublkstor-backup": {"parameters": {"replicas": "1"}},
    }
    return new


def kubectl(*arguments: Argument) -> str:
    return run("kubectl", "--namespace", NAMESPACE, *arguments, timeout=TIMEOUT + 30)


class Release:
    def __init__(self, setup: Setup, api: Api) -> None:
        self.setup, self.api = setup, api
        self.values_file, self.key_file = setup.work / "values.json", setup.work / "cluster.key"

    def install(self) -> None:
        bucket_file, values_file = self.setup.work / "buckets/site.toml", self.values_file
        bucket_file.parent.mkdir()
        bucket_file.write_text(BUCKET_FILE)
        bucket_file.chmod(0o600)
        (self.setup.work / "ubsctl.toml").touch()
        values_file.write_text(json.dumps(values(self.setup)))
        kubectl("create", "namespace", NAMESPACE)
        kubectl("create", "secret", "generic", "buckets", "--from-file", bucket_file)
        self.check_refusal(values_file, "metad.storage.nodes={node1,node2,unknown}", "kubernetes.io/hostname=unknown")
        self.check_refusal(values_file, "metad.restore.enabled=true", "needs the claim data-metad-0")
        self.helm("install", "--values", values_file, "--wait")
        self.save_cluster_key()

    def uninstall(self) -> None:
        run("helm", "uninstall", NAME, "--namespace", NAMESPACE)
        wait_for("the end of all pods", TIMEOUT, lambda: require(not self.api.all(POD, NAMESPACE), "some still exist"))

    def destroy(self) -> None:
        """Uninstalls the release and deletes its key and its data, so that the next one is a new cluster."""
        self.uninstall()
        kubectl("delete", "secret", KEY_SECRET)
        self.key_file.unlink()
        for node in NODES:
            shutil.rmtree(self.setup.work / node / "ublkstor")

    def cluster_key(self) -> str:
        """Returns the contents of the key's Secret."""
        entries = self.api.get(SECRET, KEY_SECRET, NAMESPACE).get("data", {})
        return base64.b64decode(entries.get("cluster.key", "")).decode()

    def save_cluster_key(self) -> None:
        """Saves the key as the chart's notes advise. `ubsctl` uses this copy."""
        self.key_file.touch(mode=0o600)
        self.key_file.write_text(kubectl("exec", "metad-0", "-c", "metad", "--", "ubsctl", "security", "key"))

    def check_refusal(self, values_file: Path, setting: str, message: str) -> None:
        """Tests a check of the chart that needs a cluster, which chart.py lacks."""
        try:
            self.helm("install", "--values", values_file, f"--set={setting}")
        except Failure as refusal:
            expect(message in str(refusal), str(refusal))
        else:
            raise Failure(f"the chart has accepted {setting}")

    def helm(self, verb: str, *options: Argument) -> None:
        run("helm", verb, NAME, CHART, "--namespace", NAMESPACE, f"--timeout={TIMEOUT}s", *options, timeout=2 * TIMEOUT)

    def upgrade(self, setting: str) -> None:
        self.helm("upgrade", "--reuse-values", "--set", setting)

    def run_task(self, task: str, *settings: str) -> None:
        """Enables a recovery task of metad, and waits for its Jobs."""
        self.upgrade(",".join([f"metad.{task}.enabled=true", *settings]))
        kubectl("wait", "--for=condition=complete", f"--timeout={TIMEOUT}s", "job", f"--selector=app=metad-{task}")

    def task_log(self, task: str) -> str:
        return kubectl("logs", f"--selector=app=metad-{task}", f"--container={task}", "--tail=-1")

    def ubsctl(self, *arguments: Argument) -> Object:
        """Runs ubsctl outside the nodes, where it does not depend on any pod."""
        options: list[Argument] = ["--config", self.setup.work / "ubsctl.toml", "--metad", METAD, "--output", "json"]
        options += ["--identity", self.key_file if self.key_file.exists() else "none"]
        return dict(json.loads(run(self.setup.work / "operator/usr/bin/ubsctl", *options, *arguments) or "{}"))

    def volumes(self) -> dict[str, Object]:
        return {volume["name"]: volume for volume in self.ubsctl("volume", "ls")["items"]}

    def servers_in_sync(self, volume: str) -> list[str]:
        return sorted(replica["server"] for replica in self.volumes()[volume]["slices"] if replica["inSync"])

    def retired_volumes(self) -> list[str]:
        """Returns the deleted volumes that metad keeps for their snapshots or clones, and not for the trash."""
        deleted = self.ubsctl("volume", "ls", "--deleted")["items"]
        return [volume["name"] for volume in deleted if volume["deletedUnixMs"] is None]

    def pods(self, *apps: str) -> list[Object]:
        return [pod for pod in self.api.all(POD, NAMESPACE) if pod["metadata"]["labels"].get("app") in apps]

    def check_pods(self) -> None:
        pods = self.pods(*ON_EVERY_NODE, *DEPLOYMENTS)
        unready = [pod["metadata"]["name"] for pod in pods if not is_ready(pod)]
        require(not unready, f"these pods are not ready: {unready}")
        for app in ON_EVERY_NODE:
            count = sum(pod["metadata"]["labels"]["app"] == app for pod in pods)
            require(count == len(NODES), f"{app} has {count} pods")
        for node in NODES:
            require(self.api.get(CSI_NODE, node)["spec"]["drivers"], f"{node} has not registered the driver")

    def wait_until_healthy(self) -> None:
        def probe() -> None:
            self.check_pods()
            status = attempt(lambda: self.ubsctl("status"))
            require(status["health"] == "ok", f"`ubsctl status` reports {status['health']}: {status['attention']}")

        wait_for("a healthy cluster", TIMEOUT, probe, interval=1)
