"""Hashes the files of the working tree that can change the result of a deep part."""

from __future__ import annotations

import hashlib
import os
import stat
import subprocess
from fnmatch import fnmatchcase
from pathlib import Path

from .records import RESULTS

# The pages whose commands or tables a deep part checks. `plain-cargo` runs all Rust tests.
TESTED_PAGES = (
    "docs/install.md",
    "docs/operating/*",
    "docs/internals/protocol.md",
    "docs/internals/replication-*",
    "docs/reference/commands/*",
    "docs/reference/configuration.md",
)
# The Debian packages need these pages to exist, whatever they contain.
PACKAGED_PAGES = ("README.md", "CHANGELOG.md")


def is_hashed(name: str) -> bool:
    if name.startswith("docs/") or name.endswith(".md"):
        return any(fnmatchcase(name, pattern) for pattern in TESTED_PAGES)
    # Git lists a nested repository as a directory.
    return name != str(RESULTS) and not name.endswith("/")


def git_files(*arguments: str) -> set[str]:
    git = subprocess.run(["git", *arguments, "-z"], capture_output=True, check=False)
    if git.returncode != 0:
        raise ValueError(f"the tree hash needs a Git clone: {os.fsdecode(git.stderr).strip()}")
    return {name for name in os.fsdecode(git.stdout).split("\0") if name and is_hashed(name)}


def has_uncommitted_changes() -> bool:
    changed = git_files("diff", "--name-only", "--no-renames", "HEAD")
    return bool(changed or git_files("ls-files", "--others", "--exclude-standard"))


def file_digest(path: Path, mode: int) -> bytes:
    """Covers what Git stores of a file, so that every clone has the same digest."""
    if stat.S_ISLNK(mode):
        return b"l" + hashlib.sha256(os.fsencode(path.readlink())).digest()
    return (b"x" if mode & stat.S_IXUSR else b"-") + hashlib.sha256(path.read_bytes()).digest()


class Tree:
    """The tracked files, and the new files that Git does not ignore, at one moment."""

    def __init__(self) -> None:
        # The change time reveals an edit that was undone.
        self.files: dict[str, tuple[bytes, int]] = {}
        total = hashlib.sha256(bytes(Path(page).exists() for page in PACKAGED_PAGES))
        for name in sorted(git_files("ls-files", "--cached", "--others", "--exclude-standard")):
            try:
                status = os.lstat(name)
                digest = file_digest(Path(name), status.st_mode)
            except FileNotFoundError:
                continue  # Git lists a deleted file until the deletion is staged.
            self.files[name] = (digest, status.st_ctime_ns)
            total.update(os.fsencode(name) + b"\0" + digest)
        self.hash = total.hexdigest()[:16]

    def edited_files(self) -> list[str]:
        """Returns the files that have been written, added or deleted since that moment."""
        return sorted({name for name, _ in self.files.items() ^ Tree().files.items()})
