#!/usr/bin/env python3
"""Generates a Python client from the description, and uses it while the leader of metad changes. run.sh runs this."""

import importlib
import subprocess
import sys

from harness import MIB, cluster, serve, wait


def main(api, it):
    (it.directory / "openapi.json").write_text(it.ubsctl("serve --openapi"))
    generate = ["openapi-python-client", "generate", "--path=openapi.json", "--meta=none", "--output-path=ublkstor", "--fail-on-warning"]
    subprocess.run(generate, cwd=it.directory, check=True)
    sys.path.append(str(it.directory))
    models = importlib.import_module("ublkstor.models")
    client = importlib.import_module("ublkstor").AuthenticatedClient(api.url, api.token, raise_on_unexpected_status=True)

    def call(operation, *path, **arguments):
        result = importlib.import_module(f"ublkstor.api.{operation}").sync(*path, client=client, **arguments)
        assert not isinstance(result, models.ErrorDocument), f"{operation}: {result}"
        return result

    def at_rest(name):
        def probe():
            volume = call("volumes.get_volume", name)
            return (volume.phase, volume.state, volume.pending_snapshot, volume.maintained_by) == ("ready", "detached", "", "") and volume

        return wait(f"volume {name}", probe)

    leaders = []

    def after_the_death_of_the_leader(operation, *path, **arguments):
        leaders.append(call("cluster.get_status").leader.id)
        it.dev(f"kill metad{leaders[-1]}")
        result = call(operation, *path, **arguments)
        assert call("cluster.get_status").leader.id != leaders[-1]
        it.dev(f"start metad{leaders[-1]}")
        wait("all members", lambda: not call("cluster.get_status").silent_members)
        return result

    for change in (call, after_the_death_of_the_leader):
        assert change("volumes.create_volume", body=models.NewVolume(name="data", size_bytes=8 * MIB)).changed
        at_rest("data")
        assert change("snapshots.create_snapshot", "data", body=models.NewSnapshot(name="first")).changed
        wait("the snapshot", lambda: call("snapshots.get_snapshot", "data", "first").state == "complete")
        assert change("snapshots.clone_snapshot", "data", "first", body=models.NewClone(name="copy")).clone_of == "data@first"
        for name in ("copy", "data"):
            volume = at_rest(name)
            assert change("volumes.delete_volume", volume.id, revision=volume.revision, confirm=True, with_snapshots=True).deleted == [name]
            wait("the deletion", lambda name=name: name not in [it.name for it in call("volumes.list_volumes").items])
    assert any("data" in event.text for event in call("cluster.list_events").items)
    print(f"ok: the generated client works, also across {len(leaders)} changes of the leader")


if __name__ == "__main__":
    with cluster("--no-clientd --store-bytes 256MiB") as started, serve(started, "admin") as admin:
        main(admin, started)
