"""Starts etcd, the API server, the controller manager, the scheduler, DNS and the snapshot controller."""

import json
import secrets
import sys

from sidecars.api import (
    GROUP,
    GROUP_CLASS,
    GROUP_CONTENT,
    SNAPSHOT,
    SNAPSHOT_CLASS,
    SNAPSHOT_CONTENT,
    Api,
    Kind,
)

from .common import Argument, attempt, run, start, wait_for
from .setup import API_SERVER, API_SERVICE, CONTROL, SERVICE_RANGE, Setup

DEFINITION = Kind("apiextensions.k8s.io/v1", "CustomResourceDefinition", "customresourcedefinitions")
ETCD = "http://127.0.0.1:2379"
# Answers are cached for 30 s, so a restarted pod is first looked for at its old address.
COREFILE = """.:53 {{
    bind {address}
    template ANY ANY {{
        rcode NXDOMAIN
    }}
}}
cluster.local:53 {{
    bind {address}
    errors
    kubernetes cluster.local {{
        kubeconfig {kubeconfig} test
        ttl 30
    }}
    cache 30
}}
"""


def write_credentials(setup: Setup) -> None:
    """The API server's certificate, its authority, and one token for the administrator, controllers and kubelets."""
    directory, token = setup.credentials, secrets.token_hex()
    directory.mkdir()
    create = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2"]
    run(
        *create,
        *("-subj", "/CN=authority", "-addext", "keyUsage=critical,keyCertSign"),
        *("-keyout", directory / "ca.key", "-out", directory / "ca.crt"),
    )
    run(
        *create,
        *("-subj", "/CN=kubernetes", "-CA", directory / "ca.crt", "-CAkey", directory / "ca.key"),
        *("-addext", "basicConstraints=CA:FALSE"),
        *("-addext", f"subjectAltName=IP:{CONTROL},IP:{API_SERVICE},IP:127.0.0.1"),
        *("-keyout", directory / "key.pem", "-out", directory / "server.crt"),
    )
    (directory / "token").write_text(token)
    (directory / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    authority = run("base64", "--wrap=0", directory / "ca.crt")
    kubeconfig = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": {"server": API_SERVER, "certificate-authority-data": authority}}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    setup.kubeconfig.parent.mkdir()
    for path in (setup.kubeconfig, directory / "kubeconfig"):
        path.write_text(json.dumps(kubeconfig))
        path.chmod(0o600)


def start_program(setup: Setup, program: str, options: dict[str, Argument]) -> None:
    start(setup.logs / f"{program}.log", program, *(f"--{name}={value}" for name, value in options.items()))


def start_api_server(setup: Setup) -> None:
    key, certificate = setup.credentials / "key.pem", setup.credentials / "server.crt"
    urls = [f"--listen-client-urls={ETCD}", f"--advertise-client-urls={ETCD}"]
    start(setup.logs / "etcd.log", setup.downloads.etcd, "--data-dir=/run/etcd", *urls)
    options: dict[str, Argument] = {
        "advertise-address": CONTROL,
        "allow-privileged": "true",
        "authorization-mode": "RBAC",
        "etcd-servers": ETCD,
        "kubelet-preferred-address-types": "InternalIP",
        "secure-port": 443,
        "service-account-issuer": API_SERVER,
        "service-account-key-file": certificate,
        "service-account-signing-key-file": key,
        "service-cluster-ip-range": SERVICE_RANGE,
        "tls-cert-file": certificate,
        "tls-private-key-file": key,
        "token-auth-file": setup.credentials / "tokens.csv",
    }
    start_program(setup, "kube-apiserver", options)
    wait_for("the API server", 180, lambda: attempt(lambda: run("kubectl", "get", "--raw", "/readyz")), interval=2)


def define_snapshots(api: Api) -> None:
    """Defines the snapshot resources for the stand-ins, without a schema."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    for kind in (SNAPSHOT, SNAPSHOT_CLASS, SNAPSHOT_CONTENT, GROUP, GROUP_CLASS, GROUP_CONTENT):
        group, version = kind.version.split("/")
        served = {"name": version, "served": True, "storage": True, "schema": schema, "subresources": {"status": {}}}
        spec = {
            "group": group,
            "names": {"kind": kind.name, "plural": kind.plural},
            "scope": "Namespaced" if kind in (SNAPSHOT, GROUP) else "Cluster",
            "versions": [served],
        }
        annotations = {"api-approved.kubernetes.io": "unapproved, for a test"}
        metadata = {"name": f"{kind.plural}.{group}", "annotations": annotations}
        api.create(DEFINITION, {"metadata": metadata, "spec": spec})


def start_snapshot_controller(setup: Setup, api: Api) -> None:
    command: list[Argument]
    if setup.real_sidecars:
        run("kubectl", "create", "--filename", setup.real_sidecars / "crds")
        command = [setup.real_sidecars / "snapshot-controller", f"--kubeconfig={setup.kubeconfig}"]
        command.append("--feature-gates=CSIVolumeGroupSnapshot=true")
    else:
        define_snapshots(api)
        command = [sys.executable, "-m", "sidecars.snapshot_controller", API_SERVER, setup.credentials]
    run("kubectl", "wait", "--for=condition=Established", "--timeout=60s", "--all", DEFINITION.plural)
    start(setup.logs / "snapshot-controller.log", *command)


def start_control_plane(setup: Setup) -> Api:
    write_credentials(setup)
    start_api_server(setup)
    api = Api(API_SERVER, setup.credentials)
    start_snapshot_controller(setup, api)
    common: dict[str, Argument] = {"kubeconfig": setup.kubeconfig, "leader-elect": "false", "secure-port": 0}
    # The chart's admission policy recognizes the controllers by their service accounts.
    own: dict[str, Argument] = {"root-ca-file": setup.credentials / "ca.crt", "use-service-account-credentials": "true"}
    start_program(setup, "kube-controller-manager", common | own)
    start_program(setup, "kube-scheduler", common)
    (setup.work / "Corefile").write_text(COREFILE.format(address=CONTROL, kubeconfig=setup.kubeconfig))
    start_program(setup, "coredns", {"conf": setup.work / "Corefile"})
    return api
