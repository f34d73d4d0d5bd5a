"""Checks that the Helm chart still accepts the values of earlier releases.

Usage: HELM=PATH python3 tests/interface/helm_values.py
With UBS_INTERFACE=extend, it adds the chart's current values to helm-values.txt.
"""

import json
import os
import shutil
import subprocess
import tempfile
import unittest
from collections.abc import Iterator
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
CHART = HERE.parent.parent / "deploy/helm/ublkstor"
SCHEMA = json.loads((CHART / "values.schema.json").read_text())
LIST = HERE / "helm-values.txt"
# Each has the chart's defaults in defaults.yaml, and the values of installations in the other files.
RELEASES = sorted((HERE / "helm").iterdir())


def entries(node: dict[str, Any], path: str) -> Iterator[str]:
    """Yields a line for each type and each enumerated value that the schema accepts at or below `path`."""
    if "$ref" in node:
        node = SCHEMA["definitions"][node["$ref"].removeprefix("#/definitions/")]
    types = node.get("type", [])
    for name in [types] if isinstance(types, str) else types:
        yield f"{path or '.'} {name}"
    for value in [node["const"]] if "const" in node else node.get("enum", []):
        yield f"{path} = {json.dumps(value)}"
    for key, child in (node.get("properties", {}) | node.get("patternProperties", {})).items():
        yield from entries(child, f"{path}.{key}")
    for keyword, suffix in [("additionalProperties", ".*"), ("items", "[]"), ("then", ""), ("else", "")]:
        if isinstance(node.get(keyword), dict):
            yield from entries(node[keyword], path + suffix)
    for alternative in node.get("anyOf", []) + node.get("oneOf", []):
        yield from entries(alternative, path)


class ReleasedValues(unittest.TestCase):
    def assert_renders(self, chart: Path, release: Path, *options: str) -> None:
        installations = sorted(file for file in release.iterdir() if file.name != "defaults.yaml")
        self.assertTrue(installations)
        for values in installations:
            command = [os.environ["HELM"], "template", "test", str(chart), "--kube-version=1.34.0", *options]
            result = subprocess.run([*command, f"--values={values}"], capture_output=True, text=True, check=False)
            self.assertEqual(result.returncode, 0, f"{values}: {result.stderr}")

    def test_the_schema_has_every_released_value(self) -> None:
        released, current = set(LIST.read_text().splitlines()), set(entries(SCHEMA, ""))
        self.assertEqual(sorted(released - current), [], "existing installations use these values; keep accepting them")
        if os.environ.get("UBS_INTERFACE") == "extend":
            LIST.write_text("\n".join(sorted(current)) + "\n")

    def test_released_files_are_accepted(self) -> None:
        for release in RELEASES:
            self.assert_renders(CHART, release)
            self.assert_renders(CHART, release, f"--values={release / 'defaults.yaml'}")

    def test_newer_values_are_optional(self) -> None:
        """`helm upgrade --reuse-values` replaces the chart's defaults with those of the installed release."""
        for release in RELEASES:
            with tempfile.TemporaryDirectory() as directory:
                chart = shutil.copytree(CHART, Path(directory) / CHART.name)
                shutil.copy(release / "defaults.yaml", chart / "values.yaml")
                self.assert_renders(chart, release)


if __name__ == "__main__":
    unittest.main()
