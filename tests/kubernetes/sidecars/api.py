"""A small client of the Kubernetes API. The scenarios use it too."""

import json
import os
import ssl
import urllib.error
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from http.client import HTTPResponse
from pathlib import Path
from typing import Any

Object = dict[str, Any]
WATCH_SECONDS = 60


@dataclass(frozen=True)
class Kind:
    version: str
    name: str
    plural: str

    def path(self, namespace: str = "", name: str = "") -> str:
        prefix = "apis" if "/" in self.version else "api"
        parts = [prefix, self.version, f"namespaces/{namespace}" if namespace else "", self.plural, name]
        return "/" + "/".join(part for part in parts if part)

    def path_of(self, found: Object) -> str:
        return self.path(found["metadata"].get("namespace", ""), found["metadata"]["name"])


CLAIM = Kind("v1", "PersistentVolumeClaim", "persistentvolumeclaims")
VOLUME = Kind("v1", "PersistentVolume", "persistentvolumes")
EVENT = Kind("v1", "Event", "events")
NAMESPACE = Kind("v1", "Namespace", "namespaces")
NODE = Kind("v1", "Node", "nodes")
POD = Kind("v1", "Pod", "pods")
SECRET = Kind("v1", "Secret", "secrets")
SIGNING_REQUEST = Kind("certificates.k8s.io/v1", "CertificateSigningRequest", "certificatesigningrequests")
STATEFUL_SET = Kind("apps/v1", "StatefulSet", "statefulsets")
ATTACHMENT = Kind("storage.k8s.io/v1", "VolumeAttachment", "volumeattachments")
CSI_NODE = Kind("storage.k8s.io/v1", "CSINode", "csinodes")
STORAGE_CLASS = Kind("storage.k8s.io/v1", "StorageClass", "storageclasses")
ATTRIBUTES_CLASS = Kind("storage.k8s.io/v1", "VolumeAttributesClass", "volumeattributesclasses")
CAPACITY = Kind("storage.k8s.io/v1", "CSIStorageCapacity", "csistoragecapacities")
SNAPSHOT = Kind("snapshot.storage.k8s.io/v1", "VolumeSnapshot", "volumesnapshots")
SNAPSHOT_CLASS = Kind("snapshot.storage.k8s.io/v1", "VolumeSnapshotClass", "volumesnapshotclasses")
SNAPSHOT_CONTENT = Kind("snapshot.storage.k8s.io/v1", "VolumeSnapshotContent", "volumesnapshotcontents")
GROUP = Kind("groupsnapshot.storage.k8s.io/v1", "VolumeGroupSnapshot", "volumegroupsnapshots")
GROUP_CLASS = Kind(GROUP.version, "VolumeGroupSnapshotClass", "volumegroupsnapshotclasses")
GROUP_CONTENT = Kind(GROUP.version, "VolumeGroupSnapshotContent", "volumegroupsnapshotcontents")


class ApiError(Exception):
    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code


def bytes_of(quantity: str) -> int:
    """Converts a quantity with a binary suffix, or with none."""
    for power, suffix in enumerate(["Ki", "Mi", "Gi", "Ti"], start=1):
        if quantity.endswith(suffix):
            return int(quantity.removesuffix(suffix)) << 10 * power
    return int(quantity)


class Api:
    def __init__(self, server: str, credentials: Path) -> None:
        """`credentials` is a directory with the files `ca.crt` and `token`."""
        self.server, self.credentials = server, credentials
        context = ssl.create_default_context(cafile=credentials / "ca.crt")
        self.opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        )

    @staticmethod
    def of_pod() -> "Api":
        server = f"https://{os.environ['KUBERNETES_SERVICE_HOST']}:{os.environ['KUBERNETES_SERVICE_PORT']}"
        return Api(server, Path("/var/run/secrets/kubernetes.io/serviceaccount"))

    def open(self, method: str, path: str, body: Object | None = None) -> HTTPResponse:
        headers = {
            "Authorization": f"Bearer {(self.credentials / 'token').read_text()}",
            "Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json",
        }
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.server + path, data, headers, method=method)
        try:
            response: HTTPResponse = self.opener.open(request, timeout=WATCH_SECONDS + 30)
        except urllib.error.HTTPError as error:
            raise ApiError(error.code, f"{method} {path}: {error.read().decode()}") from None
        return response

    def call(self, method: str, path: str, body: Object | None = None) -> Object:
        with self.open(method, path, body) as response:
            result: Object = json.load(response)
        return result

    def get(self, kind: Kind, name: str, namespace: str = "") -> Object:
        return self.call("GET", kind.path(namespace, name))

    def find(self, kind: Kind, name: str, namespace: str = "") -> Object | None:
        try:
            return self.get(kind, name, namespace)
        except ApiError as error:
            if error.code != 404:
                raise
            return None

    def all(self, kind: Kind, namespace: str = "") -> list[Object]:
        return list(self.call("GET", kind.path(namespace))["items"])

    def create(self, kind: Kind, new: Object) -> Object:
        path = kind.path(new["metadata"].get("namespace", ""))
        return self.call("POST", path, {"apiVersion": kind.version, "kind": kind.name} | new)

    def ensure(self, kind: Kind, new: Object) -> Object:
        """Returns the object with this name, and creates it if there is none."""
        return self.find(kind, new["metadata"]["name"], new["metadata"].get("namespace", "")) or self.create(kind, new)

    def patch(self, kind: Kind, old: Object, change: Object) -> Object:
        return self.call("PATCH", kind.path_of(old), change)

    def patch_status(self, kind: Kind, old: Object, status: Object) -> Object:
        return self.call("PATCH", kind.path_of(old) + "/status", {"status": status})

    def set_finalizer(self, kind: Kind, old: Object, finalizer: str, present: bool) -> None:
        finalizers = old["metadata"].get("finalizers", [])
        if (finalizer in finalizers) != present:
            new = [other for other in finalizers if other != finalizer] + [finalizer] * present
            version = old["metadata"]["resourceVersion"]
            self.patch(kind, old, {"metadata": {"finalizers": new, "resourceVersion": version}})

    def delete(self, kind: Kind, old: Object) -> None:
        self.call("DELETE", kind.path_of(old))

    def watch(self, kind: Kind) -> Iterator[Object]:
        """Yields an event for every existing object, and then for every change during the next minute."""
        with self.open("GET", f"{kind.path()}?watch=true&timeoutSeconds={WATCH_SECONDS}") as response:
            for line in response:
                event = json.loads(line)
                if event["type"] == "ERROR":
                    raise ApiError(event["object"]["code"], event["object"]["message"])
                yield event
