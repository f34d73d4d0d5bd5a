#!/usr/bin/env python3
"""Builds an RPM with rpmbuild from each Debian package in a directory, so that both have the same files and scripts.

Usage: deploy/rpm/convert.py DIRECTORY
GLIBC= is the newest version of glibc that the programs may need. PROFILE=dev selects fast compression.
"""

import email
import email.utils
import gzip
import os
import re
import shutil
import subprocess
import sys
import tempfile
from email.message import Message
from pathlib import Path

from scriptlets import scriptlets

REPOSITORY = Path(__file__).resolve().parents[2]
# RHEL 9 has this version.
GLIBC = os.environ.get("GLIBC", "2.34")
DEBIAN_ONLY = re.compile(r"ublkstor-proxmox_|.*-dbgsym_")
ARCHITECTURES = {"amd64": "x86_64", "arm64": "aarch64", "all": "noarch"}
RELATIONS = {"Depends": "Requires", "Recommends": "Recommends", "Suggests": "Suggests"}
# The name of each dependency on RHEL and Fedora. rpmbuild finds the libraries by itself.
DEPENDENCIES = {
    **{name: name for name in ["ca-certificates", "cryptsetup", "e2fsprogs", "kmod", "python3", "tzdata", "xfsprogs"]},
    "libc6": None,
    "libgcc-s1": None,
    "libvirt-daemon-system": "libvirt-daemon-driver-qemu",
    "systemd": "systemd",
    "udev": "systemd-udev",
}
MOVED_DIRECTORIES = {"lib": "usr/lib", "usr/share/zsh/vendor-completions": "usr/share/zsh/site-functions"}


def output(*command: str | Path) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


def check_glibc(program: Path) -> None:
    def numbers(version: str) -> list[int]:
        return [int(part) for part in version.split(".")]

    versions = re.findall(r"\bGLIBC_([0-9.]+)", output("readelf", "--version-info", program))
    needed = max(versions, key=numbers)
    if numbers(needed) > numbers(GLIBC):
        sys.exit(
            f"rpm: {program.name} needs glibc {needed}, but the RPMs must work with {GLIBC}; "
            f"build the programs on Debian 12, or set GLIBC={needed} to exclude older systems"
        )


def arrange_files(root: Path, name: str) -> None:
    """Moves files to where RPM distributions expect them."""
    for old, new in MOVED_DIRECTORIES.items():
        if (root / old).exists():
            shutil.copytree(root / old, root / new, symlinks=True, dirs_exist_ok=True)
            shutil.rmtree(root / old)
    documents, licences = root / "usr/share/doc" / name, root / "usr/share/licenses" / name
    licences.mkdir(parents=True)
    for file in REPOSITORY.glob("LICENSE*"):
        shutil.copyfile(file, licences / file.name)
    for file in documents.glob("third-party-notices.txt.gz"):
        (licences / file.stem).write_bytes(gzip.decompress(file.read_bytes()))
        file.unlink()
    for debian_file in ["copyright", "changelog.gz"]:
        (documents / debian_file).unlink()
    if not any(documents.iterdir()):
        documents.rmdir()


def file_list(root: Path, conffiles: list[str]) -> list[str]:
    lines = []
    for file in sorted(root.rglob("*")):
        path = f"/{file.relative_to(root)}"
        if file.is_dir() and not file.is_symlink():
            # Other packages own the other directories.
            if "ublkstor" in path:
                lines.append(f'%dir "{path}"')
        elif path in conffiles:
            # An upgrade replaces a changed hook, because libvirt would run the new file beside it too.
            lines.append(f'{"" if os.access(file, os.X_OK) else "%config(noreplace) "}"{path}"')
        else:
            lines.append(f'{"%license " if path.startswith("/usr/share/licenses/") else ""}"{path}"')
    return lines


def relations(control: Message) -> list[str]:
    lines = []
    for field, tag in RELATIONS.items():
        # Of several alternatives, the first is used.
        for name, version in re.findall(r"(?:^|, )([\w.+-]+)(?::\w+)?(?: \((.*?)\))?", control.get(field, "")):
            if name.startswith("ublkstor-"):
                lines.append(f"{tag}: {name} {version}")
            elif name not in DEPENDENCIES:
                sys.exit(f"rpm: {control['Package']} depends on {name}; add its RPM name to DEPENDENCIES in {__file__}")
            elif DEPENDENCIES[name]:
                lines.append(f"{tag}: {DEPENDENCIES[name]}")
    return lines


def changelog(control: Message) -> str:
    date = output("dpkg-parsechangelog", "--file", REPOSITORY / "deploy/debian/changelog", "--show-field", "Date")
    day = email.utils.parsedate_to_datetime(date).strftime("%a %b %d %Y")
    return f"* {day} {control['Maintainer']} - {control['Version']}-1\n- See CHANGELOG.md in ublkstor-tools."


def spec(control: Message, root: Path, conffiles: list[str]) -> str:
    summary, *description = (line.strip() for line in control["Description"].splitlines())
    lines = [
        f"Name: {control['Package']}",
        f"Version: {control['Version']}",
        "Release: 1",
        f"Summary: {summary[0].upper()}{summary[1:]}",
        "Group: System Environment/Daemons",
        "License: Apache-2.0 OR MIT",
        f"Packager: {control['Maintainer']}",
        *relations(control),
        "%description",
        *("" if line == "." else line for line in description),
        "%install",
        f"cp -al '{root}/.' '%{{buildroot}}'",
        *scriptlets(control["Package"], root),
        "%files",
        *file_list(root, conffiles),
        "%changelog",
        changelog(control),
    ]
    return "\n".join(lines) + "\n"


def convert(package: Path, work: Path) -> None:
    root, metadata = work / "root", work / "metadata"
    output("dpkg-deb", "--extract", package, root)
    output("dpkg-deb", "--control", package, metadata)
    control = email.message_from_string((metadata / "control").read_text())
    conffiles = [line for file in metadata.glob("conffiles") for line in file.read_text().splitlines()]
    for program in root.glob("usr/bin/*"):
        check_glibc(program)
    arrange_files(root, control["Package"])
    (work / "package.spec").write_text(spec(control, root, conffiles))
    macros = {
        "_topdir": work,
        "_rpmdir": package.parent,
        "_build_name_fmt": "%%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm",
        "_buildhost": "localhost",
        "_binary_payload": "w1.gzdio" if os.environ.get("PROFILE") == "dev" else "w6.xzdio",
        # debhelper has already stripped the programs and compressed the man pages.
        "__os_install_post": "%{nil}",
        "_build_id_links": "none",
    }
    options = [f"--define={name} {value}" for name, value in macros.items()]
    target = f"--target={ARCHITECTURES[control['Architecture']]}-linux"
    output("rpmbuild", "-bb", "--quiet", target, *options, work / "package.spec")


def main(directory: Path) -> None:
    packages = [package for package in sorted(directory.glob("*.deb")) if not DEBIAN_ONLY.match(package.name)]
    if not packages:
        sys.exit(f"rpm: {directory} has no Debian packages; run `make packages` first")
    os.umask(0o022)
    for package in packages:
        with tempfile.TemporaryDirectory() as work:
            convert(package, Path(work))
    print(f"rpm: {len(packages)} packages are in {directory}")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]).resolve())
