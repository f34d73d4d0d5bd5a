"""The chart's HTTP API reports the cluster's status over TLS, and only to a client with the token."""

import json
import secrets

from cluster import common
from cluster.cluster import Cluster
from cluster.common import expect
from cluster.release import NAMESPACE, TIMEOUT, kubectl

from .workload import Workload

HOST = f"ubs-api.{NAMESPACE}.svc"
# The commands of docs/kubernetes-operation.md.
JOIN = """d=$(mktemp -d -p /dev/shm)
ubsctl token admin --for api | ubsctl join - --identity $d/identity.pem >&2
cat $d/identity.pem; rm -r $d"""


def run(cluster: Cluster, _workload: Workload) -> None:
    work, token = cluster.setup.work, secrets.token_hex(32)
    identity, key, certificate = work / "api-identity.pem", work / "api.key", work / "api.crt"
    identity.write_text(kubectl("exec", "metad-0", "-c", "metad", "--", "sh", "-ec", JOIN))
    entries = [f"--from-literal=token={token}", f"--from-file=identity.pem={identity}"]
    kubectl("create", "secret", "generic", "ubs-api", *entries)
    request = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    names = ["-subj", "/CN=ubs-api", "-addext", f"subjectAltName=DNS:{HOST}"]
    common.run(*request, *names, "-keyout", key, "-out", certificate)
    kubectl("create", "secret", "tls", "ubs-api-tls", f"--key={key}", f"--cert={certificate}")
    cluster.release.upgrade("api.enabled=true,api.tokenSecret=ubs-api,api.identitySecret=ubs-api,api.tlsSecret=ubs-api-tls")
    kubectl("rollout", "status", f"--timeout={TIMEOUT}s", "deployment/ubs-api")

    # Without kube-proxy, only the pod's own address is reachable.
    (pod,) = cluster.release.pods("ubs-api")
    address = ["--resolve", f"{HOST}:7780:{pod['status']['podIP']}", f"https://{HOST}:7780/v1/status"]
    curl = ["curl", "--silent", "--show-error", "--cacert", str(certificate), *address]
    status = json.loads(common.run(*curl, "--fail-with-body", "--header", f"Authorization: Bearer {token}"))
    expect("health" in status, f"the API has answered {status}")
    code = common.run(*curl, "--output", "/dev/null", "--write-out", "%{http_code}")
    expect(code == "401", f"a request without the token has the status {code}")

    cluster.release.upgrade("api.enabled=false")
    kubectl("delete", "secret", "ubs-api", "ubs-api-tls")
    cluster.release.ubsctl("security", "revoke", "api", "--role", "admin")
