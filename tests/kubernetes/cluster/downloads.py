"""Installs the third-party programs of the test into the cache directory."""

import hashlib
import os
import shutil
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from .common import REPOSITORY, Failure, Unsupported, run, say

# The versions are fixed, so that a new release of one of these programs cannot make the test fail.
CONDA = [
    "kubernetes-server=1.34.3",
    "kubernetes-client=1.34.3",
    "kubernetes-helm=4.2.0",
    "coredns=1.8.4",
    "minio-server=2025.01.20.14.49.07",
]
# The API server's watch cache needs progress notifications, which conda-forge's etcd is too old for.
ETCD = ["etcd-server"]
PYPI = ["pycapnp==2.2.4", "grpcio-tools==1.85.1"]
NODE = ["base-files", "busybox", "containerd", "containernetworking-plugins", "mount", "runc", "util-linux"]
SIDECAR = ["base-files", "busybox", "python3", "python3-grpcio", "python3-protobuf"]
SUITE = "trixie"
TIMEOUT = 1200


@dataclass(frozen=True)
class Downloads:
    programs: Path
    etcd: Path
    python_packages: Path
    node_root: Path
    sidecar_root: Path
    base_image: str


def cached(name: str, packages: list[str], install: Callable[[Path, list[str]], None]) -> Path:
    """Returns a directory with these packages. Its name depends on the list, so a changed list is installed again."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "ublkstor/kubernetes"
    directory = cache / f"{name}-{hashlib.sha256(' '.join(packages).encode()).hexdigest()[:8]}"
    if not directory.exists():
        say(f"installing {' '.join(packages)}")
        cache.mkdir(parents=True, exist_ok=True)
        incomplete = directory.with_suffix(".new")
        run("rm", "-rf", "--one-file-system", incomplete)
        try:
            install(incomplete, packages)
        except Failure as failure:
            raise Unsupported(f"cannot install {', '.join(packages)}: {failure}") from None
        incomplete.rename(directory)
    return directory


def from_conda(directory: Path, packages: list[str]) -> None:
    if not shutil.which("micromamba"):
        raise Unsupported("micromamba is missing; it installs Kubernetes from conda-forge")
    run("micromamba", "create", "-y", "-q", "-p", directory, "-c", "conda-forge", *packages, timeout=TIMEOUT)


def from_pypi(directory: Path, packages: list[str]) -> None:
    run(sys.executable, "-m", "pip", "install", "-q", "--target", directory, *packages, timeout=TIMEOUT)


def extracted_debian(directory: Path, packages: list[str]) -> None:
    # mmdebstrap mounts /proc and /dev in the new root. In a mount namespace, an interruption cannot leave them there.
    options = ["--variant=extract", f"--include={','.join(packages)}"]
    run("unshare", "--mount", "mmdebstrap", "--quiet", *options, SUITE, directory, timeout=TIMEOUT)
    for unused in ("doc", "info", "locale", "man"):
        shutil.rmtree(directory / "usr/share" / unused, ignore_errors=True)


def unpacked_debian(directory: Path, packages: list[str]) -> None:
    """Unpacks packages without configuring them. BusyBox provides the shell and the basic commands."""
    extracted_debian(directory, packages)
    run("chroot", directory, "/usr/bin/busybox", "--install", "-s", "/usr/bin")
    if "python3" in packages:
        run("chroot", directory, "/usr/bin/python3", "-m", "compileall", "-q", "/usr/lib", timeout=TIMEOUT)


def base_image() -> str:
    try:
        return run(REPOSITORY / "tests/deploy/base-image.sh", timeout=TIMEOUT).strip()
    except Failure as failure:
        raise Unsupported(f"cannot build the base image: {failure}") from None


def download() -> Downloads:
    return Downloads(
        programs=cached("conda", CONDA, from_conda) / "bin",
        etcd=cached("etcd", ETCD, extracted_debian) / "usr/bin/etcd",
        python_packages=cached(f"python{sys.version_info.minor}", PYPI, from_pypi),
        node_root=cached("node", NODE, unpacked_debian),
        sidecar_root=cached("sidecar", SIDECAR, unpacked_debian),
        base_image=base_image(),
    )
