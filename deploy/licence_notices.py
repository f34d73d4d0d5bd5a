#!/usr/bin/env python3
"""Prints the licence notices of the crates that are linked into the shipped programs.

Usage: deploy/licence_notices.py x86_64|aarch64
"""

import json
import os
import re
import subprocess
import sys
import textwrap
from collections import defaultdict
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parents[1]
NOTICE_FILE = re.compile(r"(licen[cs]e|copying|copyright|notice|unlicense)(?!.*\.rs$)", re.IGNORECASE)
UNLINKED_DIRECTORIES = {"benches", "examples", "tests"}
INTRODUCTION = """\
The programs of ublkstor contain the following Rust crates, and the C libraries that these include.
The source code of each crate is available without changes from the Rust package registry, under its name and version.
"""
Crate = dict[str, Any]


def cargo(*arguments: str) -> str:
    command = [os.environ.get("CARGO", "cargo"), *arguments, "--locked", "--quiet"]
    return subprocess.run(command, cwd=REPOSITORY, stdout=subprocess.PIPE, text=True, check=True).stdout


def linked_crates(target: str) -> list[Crate]:
    """Only `cargo tree` resolves the features as a build does, and only `cargo metadata` knows the directories."""
    tree = cargo("tree", f"--target={target}", "--edges=normal,no-proc-macro", "--prefix=none")
    linked = set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))
    crates = json.loads(cargo("metadata", "--format-version=1", f"--filter-platform={target}"))["packages"]
    return [crate for crate in crates if crate["source"] and (crate["name"], crate["version"]) in linked]


def mit_licence(authors: str) -> str:
    terms = (REPOSITORY / "LICENSE-MIT").read_text()
    return f"MIT License\n\nCopyright (c) {authors}\n\n{terms[terms.index('Permission is') :]}"


def notices_of(crate: Crate) -> list[str]:
    root = Path(crate["manifest_path"]).parent
    files = [
        file
        for file in sorted(root.rglob("*"))
        if NOTICE_FILE.match(file.name) and file.is_file() and file.relative_to(root).parts[0] not in UNLINKED_DIRECTORIES
    ]
    texts = [file.read_text(errors="replace") for file in files]
    if any(file.parent == root for file in files):
        return texts
    # Some crates only name their licence. The files in their subdirectories are those of included libraries.
    licence = crate["license"] or "no licence"
    if "MIT" in re.split(" OR |/", licence):
        return [mit_licence(", ".join(crate["authors"]) or f"the authors of {crate['name']}"), *texts]
    if licence == "Apache-2.0":
        return [(REPOSITORY / "LICENSE-APACHE").read_text(), *texts]
    sys.exit(f"licence_notices: the crate {crate['name']} names {licence} but has no licence file; add its text to {__file__}")


def main(processor: str) -> None:
    crates = linked_crates(f"{processor}-unknown-linux-gnu")
    print(INTRODUCTION)
    print("The Rust standard library: MIT OR Apache-2.0")
    users: dict[str, list[str]] = defaultdict(list)
    users[mit_licence("The Rust Project Contributors").strip()].append("the Rust standard library")
    for crate in crates:
        name = f"{crate['name']} {crate['version']}"
        print(f"{name}: {crate['license']}")
        for text in dict.fromkeys(text.strip() for text in notices_of(crate)):
            users[text].append(name)
    for text, names in users.items():
        heading = textwrap.fill(f"From {', '.join(names)}:", 100, break_on_hyphens=False)
        print(f"\n{'=' * 100}\n{heading}\n\n{text}")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
