"""The environment variables that shorten or otherwise change a part."""

from __future__ import annotations

import os
import re
from pathlib import Path

PARTS = Path("tests/ci/deep-parts.txt")
CHANGES_A_TEST = re.compile(
    r"(UBS|DRILL|SOAK|DEMO|PROPTEST|NEXTEST|CARGO_PROFILE)_.*|.*RUSTFLAGS|CARGO_TARGET_.*_RUNNER"
    r"|CARGO|CARGO_BUILD_TARGET|PROFILE|PROGRAMS|DEBIAN|PRUNER|REMEDIES|PYTHONOPTIMIZE"
)
# These adapt a part to the machine, and leave its checks as they are.
NEUTRAL = ("DRILL_JOBS", "UBS_CHROMIUM", "UBS_CUTS_JOBS", "UBS_KUBERNETES_LOGS", "UBS_VM_ACCEL", "UBS_VM_REQUIRED")
DEFAULTS = {"CARGO": "cargo", "PROFILE": "dev"}


def read_parts() -> dict[str, dict[str, str]]:
    """Returns the name of each part, with the settings that shorten it."""
    rows = [line.split() for line in PARTS.read_text().splitlines() if line.strip() and not line.startswith("#")]
    return {name: dict(setting.split("=", 1) for setting in settings) for name, *settings in rows}


def overrides() -> list[str]:
    """Lists the caller's settings that change a test. It omits values other than numbers, which may be paths or keys."""
    return [
        f"{name}={value}" if re.fullmatch(r"[0-9.]+", value) else name
        for name, value in sorted(os.environ.items())
        if CHANGES_A_TEST.fullmatch(name) and name not in NEUTRAL and value != DEFAULTS.get(name)
    ]
