#!/usr/bin/env python3
"""Lets schemathesis look for server errors and undocumented responses. run.sh runs this.

UBS_API_EXAMPLES is the number of random requests for each route.
"""

import os
import subprocess

from harness import cluster, serve

CHECKS = [
    "not_a_server_error", "status_code_conformance", "content_type_conformance", "response_headers_conformance",
    "response_schema_conformance", "unsupported_method", "ignored_auth",
]


def main(api, it):
    it.add_bucket()
    it.ubsctl("volume create data --size 8MiB --wait")
    it.ubsctl("snapshot create data@first")
    it.ubsctl("schedule create nightly --volume data --bucket site --every 1h")
    it.ubsctl(f"schedule run nightly --config {it.config}")
    volume = it.json("volume show data")
    # Random names reach only the lookups, so a second run names objects that exist.
    known = {
        "path.volume": volume["id"], "path.snapshot": "first", "path.schedule": "nightly", "path.host": "dev", "path.server": "storaged1",
        "query.bucket": "site", "query.volume": "data", "query.revision": volume["revision"],
    }
    for parameters in ({}, known):
        config = it.directory / "schemathesis.toml"
        config.write_text("[parameters]\n" + "".join(f'"{key}" = "{value}"\n' for key, value in parameters.items()))
        subprocess.run(
            ["schemathesis", f"--config-file={config}", "run", f"{api.url}/v1/openapi.json", f"--header=Authorization: Bearer {api.token}",
             f"--checks={','.join(CHECKS)}", f"--max-examples={os.environ.get('UBS_API_EXAMPLES', '50')}", "--continue-on-failure"],
            cwd=it.directory, check=True,
        )


if __name__ == "__main__":
    with cluster("--metads 1 --store-bytes 512MiB") as started, serve(started, "admin") as admin:
        main(admin, started)
