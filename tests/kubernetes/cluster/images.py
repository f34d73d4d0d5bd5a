"""Writes the container images into one OCI archive, which every node imports. This needs no container engine."""

import hashlib
import json
import platform
import re
import shutil
import sys
from pathlib import Path

from sidecars.api import Object

from .common import CHART, REPOSITORY, TESTS, expect, run
from .containerfile import Containerfile
from .setup import Setup


def default_tag(chart: Path) -> str:
    return str(re.findall(r"^appVersion: (.+)$", (chart / "Chart.yaml").read_text(), re.MULTILINE)[0])


# The registry is a closed port, so the pull of a missing image fails at once.
REGISTRY = "127.0.0.1:1"
PRODUCT = f"{REGISTRY}/ublkstor"
# Both tags have the same content. A change of the tag causes a rolling update.
TAGS = [default_tag(CHART), "next"]
WORKLOAD = f"{REGISTRY}/workload:test"
# This image also has Python.
PAUSE = f"{REGISTRY}/pause:test"
# The chart's name of each sidecar, and the name of the real program.
SIDECARS = {
    "provisioner": "csi-provisioner",
    "attacher": "csi-attacher",
    "resizer": "csi-resizer",
    "snapshotter": "csi-snapshotter",
    "registrar": "csi-node-driver-registrar",
    "liveness": "livenessprobe",
}
MEDIA = "application/vnd.oci.image"


def sidecar_image(name: str) -> str:
    return f"{REGISTRY}/{name}:test"


class Archive:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.blobs = directory / "blobs/sha256"
        self.blobs.mkdir(parents=True)
        self.manifests: list[Object] = []

    def add_new_blob(self, media_type: str) -> Object:
        with (self.blobs / "new").open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        blob = (self.blobs / "new").rename(self.blobs / digest)
        return {"mediaType": f"{MEDIA}.{media_type}", "digest": f"sha256:{digest}", "size": blob.stat().st_size}

    def layer(self, root: Path) -> Object:
        run("tar", "--create", "--numeric-owner", "--exclude=./dev/*", "--file", self.blobs / "new", "-C", root, ".")
        return self.add_new_blob("layer.v1.tar")

    def document(self, kind: str, content: Object) -> Object:
        (self.blobs / "new").write_text(json.dumps(content))
        return self.add_new_blob(f"{kind}.v1+json")

    def image(self, name: str, layers: list[Object], entrypoint: list[str], environment: list[str]) -> None:
        config = {
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
            "os": "linux",
            "config": {"Entrypoint": entrypoint, "Env": ["PATH=/usr/sbin:/usr/bin", *environment]},
            "rootfs": {"type": "layers", "diff_ids": [layer["digest"] for layer in layers]},
        }
        manifest = {"schemaVersion": 2, "config": self.document("config", config), "layers": layers}
        annotations = {"io.containerd.image.name": name}
        self.manifests.append(self.document("manifest", manifest) | {"annotations": annotations})

    def save(self, path: Path) -> None:
        (self.directory / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
        (self.directory / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": self.manifests}))
        members = ["blobs", "oci-layout", "index.json"]
        run("tar", "--create", "--remove-files", "--file", path, "-C", self.directory, *members)


def root_with_programs(root: Path, source: Path, names: list[str]) -> Path:
    (root / "usr/bin").mkdir(parents=True)
    for name in names:
        expect((source / name).is_file(), f"{source} does not contain the program {name}")
        run("strip", "--strip-debug", "-o", root / "usr/bin" / name, source / name)
    return root


def root_with_stand_ins(root: Path, setup: Setup) -> Path:
    package = root / "usr/lib/python3/dist-packages/sidecars"
    shutil.copytree(TESTS / "sidecars", package)
    protoc = ["env", f"PYTHONPATH={setup.downloads.python_packages}", sys.executable, "-m", "grpc_tools.protoc"]
    paths = [f"--proto_path={REPOSITORY}/csi/proto", f"--proto_path={package}"]
    output = ["--include_imports", f"--descriptor_set_out={package}/protocols.bin"]
    run(*protoc, *paths, *output, "csi.proto", "registration.proto")
    return root


def write_images(setup: Setup, programs: Path, old_programs: Path | None) -> None:
    archive, containerfile, work = Archive(setup.work / "oci"), Containerfile.read(), setup.work
    product = [
        archive.layer(setup.downloads.product_root),
        archive.layer(root_with_programs(work / "product", programs, containerfile.programs)),
    ]
    for tag in TAGS:
        archive.image(f"{PRODUCT}:{tag}", product, [], containerfile.environment)
    if old_programs:
        old = archive.layer(root_with_programs(work / "old-product", old_programs, containerfile.programs))
        archive.image(f"{PRODUCT}:{default_tag(setup.old_chart)}", [product[0], old], [], containerfile.environment)
    verifier = archive.layer(root_with_programs(work / "workload", programs, ["ubs-verify"]))
    archive.image(WORKLOAD, [product[0], verifier], [], [])

    base = archive.layer(setup.downloads.sidecar_root)
    archive.image(PAUSE, [base], ["sleep", "infinity"], [])
    if setup.real_sidecars:
        layer = archive.layer(root_with_programs(work / "sidecars", setup.real_sidecars, list(SIDECARS.values())))
    else:
        layer = archive.layer(root_with_stand_ins(work / "sidecars", setup))
    for name, program in SIDECARS.items():
        entrypoint = [program] if setup.real_sidecars else ["python3", "-m", "sidecars", name]
        archive.image(sidecar_image(name), [base, layer], entrypoint, [])
    setup.shared.mkdir()
    archive.save(setup.shared / "images.tar")
