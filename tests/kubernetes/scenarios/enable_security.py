"""A cluster without security stays so in an upgrade, and then enables it under load, as the manual describes."""

import json

from cluster.cluster import Cluster
from cluster.common import attempt, expect, wait_for
from cluster.release import DEPLOYMENTS, KEY_SECRET, NAMESPACE, TIMEOUT, kubectl
from cluster.setup import NODES
from sidecars.api import SECRET

from .access import (
    IDENTITIES,
    access_without_identity,
    check_security_is_required,
    wait_for_identities,
)
from .workload import Workload


def replace_with_plaintext_cluster(cluster: Cluster) -> None:
    release = cluster.release
    release.destroy()
    release.helm("install", "--values", release.values_file, "--set=security.enabled=false,metad.clusterName=second")
    release.wait_until_healthy()


def run(cluster: Cluster, workload: Workload) -> None:
    release = cluster.release
    replace_with_plaintext_cluster(cluster)
    writer = workload.writer("data")
    release.helm("upgrade", "--values", release.values_file, "--set=metad.clusterName=second")
    expect(not cluster.api.find(SECRET, KEY_SECRET, NAMESPACE), "the upgrade has enabled security")
    answers = access_without_identity(workload, "accepted")
    expect(answers == ("accepted", "accepted"), f"without security, metad and storaged answer {answers}")

    begun = json.loads(kubectl("exec", "metad-0", "--", "ubsctl", "security", "begin", "--output=json"))
    for token in begun["tokens"]:
        kubectl("exec", f"metad-{token['member'] - 1}", "--", "ubsctl", "join", token["token"])
    release.save_cluster_key()
    wait_for_identities(cluster, {identity for identity in IDENTITIES if identity[1] in NODES})
    release.upgrade("security.enabled=true")
    for name in ("statefulset/metad", *(f"deployment/{app}" for app in DEPLOYMENTS)):
        kubectl("rollout", "status", name, f"--timeout={TIMEOUT}s")
    # metad remembers the plaintext connections of the old pods for some time.
    wait_for("security to be required", TIMEOUT, lambda: attempt(lambda: release.ubsctl("security", "require")), 5)
    for name in ("daemonset/storaged", "daemonset/clientd"):
        kubectl("rollout", "status", name, f"--timeout={TIMEOUT}s")
    release.wait_until_healthy()
    expect(release.cluster_key() == release.key_file.read_text().strip(), "the Secret does not have the cluster key")
    check_security_is_required(workload)
    writer.finish()
    # The driver must still be allowed to detach, attach and delete the volume that it created without an identity.
    writer.restart()
    writer.finish()
