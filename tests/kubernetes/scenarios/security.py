"""A new installation requires security. Pods without an identity are refused, and cannot obtain one."""

import base64
import json
from pathlib import Path

from cluster import common
from cluster.cluster import Cluster
from cluster.common import expect, require, wait_for
from cluster.release import KEY_SECRET, NAME, NAMESPACE, kubectl
from sidecars.api import SIGNING_REQUEST

from .access import check_security_is_required
from .workload import Workload


def check_who_may_read_the_key(cluster: Cluster) -> None:
    for account in ("metad", "storaged", "clientd", "ubs-csi-controller", "ubs-drain-guard", "default"):
        user = f"--as=system:serviceaccount:{NAMESPACE}:{account}"
        try:
            kubectl("get", "secret", KEY_SECRET, user)
        except common.Failure as failure:
            expect(account != "metad" and "Forbidden" in str(failure), str(failure))
        else:
            expect(account == "metad", f"the service account {account} can read the cluster key")
    key = cluster.release.cluster_key()
    record = common.run("helm", "get", "all", NAME, "--namespace", NAMESPACE)
    expect(key not in record and base64.b64encode(key.encode()).decode() not in record, "Helm has recorded the key")


def check_denial(cluster: Cluster, name: str, request: Path, message: str, *options: str) -> None:
    pem = base64.b64encode(request.read_bytes()).decode()
    spec = {"signerName": "ublkstor.io/identity", "usages": ["client auth"], "request": pem}
    new = {"apiVersion": SIGNING_REQUEST.version, "kind": SIGNING_REQUEST.name, "metadata": {"name": name}}
    manifest = cluster.setup.work / "request.json"
    manifest.write_text(json.dumps(new | {"spec": spec}))
    kubectl("create", "--filename", manifest, *options)

    def is_denied() -> None:
        status = cluster.api.get(SIGNING_REQUEST, name)["status"]
        expect("certificate" not in status, f"the request {name} was granted")
        denials = [one["message"] for one in status.get("conditions", []) if one["type"] == "Denied"]
        require(any(message in denial for denial in denials), f"its status is {status}")

    wait_for(f"the denial of the request {name}", 60, is_denied)
    kubectl("delete", "csr", name)


def run(cluster: Cluster, workload: Workload) -> None:
    writer = workload.writer("data")
    check_security_is_required(workload)
    wire = cluster.release.ubsctl("security")["wire"]
    expect(wire == "encrypted", f"the wire is {wire}")
    kubectl("exec", "metad-0", "--", "ubsctl", "volume", "show", writer.volume)
    check_who_may_read_the_key(cluster)

    request, key = cluster.setup.work / "request.pem", cluster.setup.work / "request.key"
    common.run("openssl", "req", "-newkey", "ed25519", "-nodes", "-subj", "/CN=node1", "-keyout", key, "-out", request)
    check_denial(cluster, "other-user", request, "is not the service account")
    check_denial(cluster, "no-node", request, "a pod on a node", f"--as=system:serviceaccount:{NAMESPACE}:clientd")
    writer.finish()
