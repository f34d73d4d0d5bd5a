"""Writes the OCI archives that every node imports: the product's image, and one archive with the images of the test."""

import hashlib
import json
import platform
import re
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path

from sidecars.api import Object

from .common import CHART, REPOSITORY, TESTS, expect, run, say
from .downloads import TIMEOUT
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


@dataclass(frozen=True)
class Layer:
    descriptor: Object
    uncompressed_digest: str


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

    def layer(self, root: Path) -> Layer:
        run("tar", "--create", "--numeric-owner", "--exclude=./dev/*", "--file", self.blobs / "new", "-C", root, ".")
        descriptor = self.add_new_blob("layer.v1.tar")
        return Layer(descriptor, descriptor["digest"])

    def include(self, path: Path) -> Object:
        """Copies the blobs of an archive with one image, and returns the descriptor of its manifest."""
        run("tar", "--extract", "--file", path, "-C", self.directory)
        (manifest,) = json.loads((self.directory / "index.json").read_text())["manifests"]
        return dict(manifest)

    def read(self, descriptor: Object) -> Object:
        return dict(json.loads((self.blobs / descriptor["digest"].removeprefix("sha256:")).read_text()))

    def layers_of(self, descriptor: Object) -> list[Layer]:
        manifest = self.read(descriptor)
        digests = self.read(manifest["config"])["rootfs"]["diff_ids"]
        return [Layer(*layer) for layer in zip(manifest["layers"], digests, strict=True)]

    def document(self, kind: str, content: Object) -> Object:
        (self.blobs / "new").write_text(json.dumps(content))
        return self.add_new_blob(f"{kind}.v1+json")

    def image(self, name: str, layers: list[Layer], entrypoint: list[str]) -> None:
        config = {
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
            "os": "linux",
            "config": {"Entrypoint": entrypoint, "Env": ["PATH=/usr/sbin:/usr/bin"]},
            "rootfs": {"type": "layers", "diff_ids": [layer.uncompressed_digest for layer in layers]},
        }
        descriptors = [layer.descriptor for layer in layers]
        manifest = {"schemaVersion": 2, "config": self.document("config", config), "layers": descriptors}
        self.name(name, self.document("manifest", manifest))

    def name(self, name: str, manifest: Object) -> None:
        self.manifests.append(manifest | {"annotations": {"io.containerd.image.name": name}})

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


def build_product(setup: Setup, programs: Path, tag: str) -> Path:
    """Builds the Containerfile as `make dist` does."""
    say(f"building the image {PRODUCT}:{tag}")
    path = setup.images / f"ublkstor-{tag}.tar"
    settings = ["PROFILE=dev", f"PROGRAMS={programs}", f"BASE={setup.downloads.base_image}"]
    run("env", *settings, REPOSITORY / "deploy/image.sh", path, f"{PRODUCT}:{tag}", timeout=TIMEOUT)
    return path


def write_images(setup: Setup, programs: Path, old_programs: Path | None) -> None:
    archive, work = Archive(setup.work / "oci"), setup.work
    setup.images.mkdir(parents=True)
    if old_programs:
        build_product(setup, old_programs, default_tag(setup.old_chart))
    product = archive.include(build_product(setup, programs, TAGS[0]))
    archive.name(f"{PRODUCT}:{TAGS[1]}", product)
    verifier = archive.layer(root_with_programs(work / "workload", programs, ["ubs-verify"]))
    archive.image(WORKLOAD, [*archive.layers_of(product), verifier], [])
    root_with_programs(work / "operator", programs, ["ubsctl"])

    base = archive.layer(setup.downloads.sidecar_root)
    archive.image(PAUSE, [base], ["sleep", "infinity"])
    if setup.real_sidecars:
        layer = archive.layer(root_with_programs(work / "sidecars", setup.real_sidecars, list(SIDECARS.values())))
    else:
        layer = archive.layer(root_with_stand_ins(work / "sidecars", setup))
    for name, program in SIDECARS.items():
        entrypoint = [program] if setup.real_sidecars else ["python3", "-m", "sidecars", name]
        archive.image(sidecar_image(name), [base, layer], entrypoint)
    archive.save(setup.images / "test.tar")
