#!/usr/bin/env python3
"""Uses every route of the HTTP API on a secure cluster, repeats each change, and compares documents with ubsctl's."""

import subprocess
from concurrent.futures import ThreadPoolExecutor

from harness import MIB, cluster, run_steps, serve, wait


def repeat(api, route, body=None):
    """The first request must change something, and its repetition nothing."""
    first = api.ok(route, body)
    assert (first["changed"], api.ok(route, body)["changed"]) == (True, False), route
    return first


def until(api, path, **keys):
    def probe():
        document = api.ok(f"GET {path}")
        return all(document[key] == value for key, value in keys.items()) and document

    return wait(f"{path} to have {keys}", probe)


def at_rest(api, name):
    return until(api, f"/v1/volumes/{name}", phase="ready", state="detached", pendingSnapshot="", maintainedBy="")


def deletion(volume, options=""):
    return f"DELETE /v1/volumes/{volume['id']}?revision={volume['revision']}&confirm=true{options}"


def qemu_io(api, name, command):
    attachment = f"/v1/volumes/{name}/attachments/dev"
    repeat(api, f"PUT {attachment}", {"via": "nbd"})
    device = until(api, f"/v1/volumes/{name}", state="online", attachedOn="dev")["device"]
    subprocess.run(["qemu-io", "-f", "raw", "-c", command, device], check=True, stdout=subprocess.DEVNULL)
    repeat(api, f"DELETE {attachment}")
    at_rest(api, name)


def volumes(api, _):
    new = {"name": "data", "sizeBytes": 8 * MIB, "labels": {"app": "web"}}
    repeat(api, "POST /v1/volumes", new)
    api.refused("POST /v1/volumes", {**new, "replicas": 2}, 409, "already exists with --replicas 3")
    with ThreadPoolExecutor(8) as pool:
        racers = list(pool.map(lambda _: api.ok("POST /v1/volumes", {"name": "raced", "sizeBytes": 4 * MIB}), range(8)))
    assert len({it["id"] for it in racers}) == sum(it["changed"] for it in racers) == 1
    assert repeat(api, "POST /v1/volumes", {"name": "raced", "sizeBytes": 4 * MIB, "labels": {"a": "b"}})["labels"] == {"a": "b"}
    at_rest(api, "data")
    repeat(api, "PUT /v1/volumes/data/size", {"sizeBytes": 16 * MIB})
    until(api, "/v1/volumes/data", sizeBytes=16 * MIB, growingToBytes=None)
    api.refused("PUT /v1/volumes/data/size", {"sizeBytes": 8 * MIB}, 400, "cannot shrink")
    assert repeat(api, "PUT /v1/volumes/data/limits", {"iopsMax": 500})["iopsMax"] == 500
    assert repeat(api, "PUT /v1/volumes/data/limits", {})["iopsMax"] is None
    assert repeat(api, "PATCH /v1/volumes/data/labels", {"labels": {"tier": "gold"}})["labels"] == {"app": "web", "tier": "gold"}
    assert [it["name"] for it in api.ok("GET /v1/volumes?label=tier=gold")["items"]] == ["data"]


def snapshots(api, _):
    qemu_io(api, "data", "write -P 1 0 64k")
    snapshot = repeat(api, "POST /v1/volumes/data/snapshots", {"name": "ones"})
    path = f"/v1/volumes/{snapshot['volumeId']}/snapshots/ones"
    until(api, path, state="complete")
    earlier = at_rest(api, "data")["revision"]
    qemu_io(api, "data", "write -P 2 0 64k")
    api.refused(f"POST {path}/rollback", {"revision": earlier, "confirm": True}, 412, "read the volume again")
    request = {"revision": at_rest(api, "data")["revision"], "confirm": True}
    api.refused(f"POST {path}/rollback", {**request, "confirm": False}, 409, "set `confirm` to true")
    api.refused("POST /v1/volumes/data/snapshots/ones/rollback", request, 400, "needs a UUID")
    saved = api.ok(f"POST {path}/rollback", request)["keptAs"].removeprefix("data@")
    api.refused(f"POST {path}/rollback", request, 412, "rolled back")
    at_rest(api, "data")
    qemu_io(api, "data", "read -P 1 0 64k")
    assert repeat(api, f"POST /v1/volumes/data/snapshots/{saved}/clones", {"name": "twos"})["cloneOf"] == f"data@{saved}"
    at_rest(api, "twos")
    qemu_io(api, "twos", "read -P 2 0 64k")

    late = f"DELETE {path}?generation={snapshot['generation']}"
    repeat(api, late)
    api.ok("POST /v1/volumes/data/snapshots", {"name": "ones"})
    api.refused(late, None, 412, "newer snapshot")
    assert [it["name"] for it in api.ok("GET /v1/volumes/data/snapshots")["items"]] == [saved, "ones"]


def trash(api, _):
    seen = at_rest(api, "twos")
    api.refused(deletion(seen).replace("&confirm=true", ""), None, 409, "destroys its data")
    api.refused(deletion(seen).replace(seen["id"], "twos"), None, 400, "needs a UUID")
    api.refused(deletion(seen), {"keepSeconds": 3600}, 400, "takes no body")
    api.refused("DELETE /v1/schedules/nightly?dryRun=true", None, 400, "takes no query")
    api.refused(deletion(at_rest(api, "data")), None, 409, "")
    repeat(api, deletion(seen, "&keepSeconds=3600"))
    api.refused(deletion(seen, "&keepSeconds=7200"), None, 409, "already in the trash")
    api.refused("GET /v1/volumes/twos", None, 404, "was deleted")
    assert not api.ok(deletion(seen))["changed"], "only keepSeconds=0 deletes from the trash"
    assert [it["id"] for it in api.ok("GET /v1/trash")["items"]] == [seen["id"]]
    assert repeat(api, f"POST /v1/trash/{seen['id']}/restore", {"name": "back"})["name"] == "back"
    api.refused(deletion(seen, "&keepSeconds=0"), None, 412, "restored")
    api.refused(f"POST /v1/trash/{seen['id']}/restore", {"name": "other"}, 409, "has the name back")
    api.ok("POST /v1/volumes/back/snapshots", {"name": "kept"})
    seen = at_rest(api, "back")
    repeat(api, deletion(seen, "&keepSeconds=3600&withSnapshots=true"))
    api.refused(deletion(seen, "&keepSeconds=0"), None, 409, "snapshot")
    repeat(api, deletion(seen, "&keepSeconds=0&withSnapshots=true"))
    wait("the deletion", lambda: api.send(f"GET /v1/volumes/{seen['id']}")[0] == 404)
    # A volume may have the UUID of a former one as its name.
    api.ok("POST /v1/volumes", {"name": seen["id"], "sizeBytes": 4 * MIB})
    namesake = at_rest(api, seen["id"])
    assert not api.ok(deletion({**namesake, "id": seen["id"]}))["changed"]


def volumes_that_no_revision_protects(api, it):
    it.ubsctl("volume create open --size 4MiB --replicas 1 --stride 1 --open-access --wait")
    seen = api.ok("GET /v1/volumes/open")
    api.refused(deletion(seen), None, 409, "trash first")
    repeat(api, deletion(seen, "&keepSeconds=60"))
    repeat(api, deletion(seen, "&keepSeconds=0"))
    assert any("command=DeleteVolume" in log.read_text().replace('"', "") for log in it.directory.glob("c/metad?.log"))


def schedules_and_backups(api, it):
    nightly = {"name": "nightly", "action": "backup", "volume": "data", "at": "02:30", "days": ["sat"], "keep": {"daily": 7}}
    api.refused("POST /v1/schedules", nightly, 400, "there is no bucket")
    it.add_bucket()
    assert repeat(api, "POST /v1/schedules", nightly)["bucket"] == "site"
    api.refused("POST /v1/schedules", {**nightly, "at": "03:00"}, 409, "other settings")
    api.refused("POST /v1/schedules", {**nightly, "everySeconds": 60}, 400, "either")
    by_uuid = f"GET /v1/backups?volume={api.ok('GET /v1/volumes/data')['id']}"
    assert api.ok("GET /v1/backups?volume=data")["items"] == api.ok(by_uuid)["items"] == []
    it.ubsctl(f"schedule run nightly --config {it.config}")
    assert api.ok("GET /v1/schedules/nightly")["volumes"][0]["lastUnixMs"] > 0
    listed = api.ok("GET /v1/backups?bucket=site&volume=data")
    assert len(listed["items"]) == 1 and listed == it.json(f"backup ls data --bucket site --config {it.config}")
    assert api.ok(by_uuid) == listed
    api.refused("GET /v1/backups?bucket=../ubsctl", None, 404, "no bucket")
    assert repeat(api, "PUT /v1/schedules/nightly", {**nightly, "at": "03:00"})["at"] == "03:00"
    assert repeat(api, "PUT /v1/schedules/nightly/paused", {"paused": True})["state"] == "paused"


def documents(api, it):
    at_rest(api, "data")
    for path, line in {
        "status": "status", "volumes": "volume ls", "volumes/data": "volume show data", "trash": "volume ls --deleted",
        "volumes/data/snapshots": "snapshot ls data", "volumes/data/snapshots/ones": "snapshot show data@ones",
        "schedules": "schedule ls", "schedules/nightly": "schedule show nightly", "pools": "pool ls", "hosts": "host ls",
        "servers": "server ls", "servers/storaged1": "server show storaged1", "stores": "store ls",
        "events?volume=data&after=9": "events --volume data --after 9",
    }.items():
        # A report of a daemon can arrive between the two.
        wait(f"{path} to equal {line}", lambda path=path, line=line: api.ok(f"GET /v1/{path}") == it.json(line))
    assert api.ok("GET /v1/resilvers")["kind"] == "ResilverList"
    repeat(api, "DELETE /v1/schedules/nightly")


def servers(api, it):
    api.refused("PUT /v1/servers/storaged1/drain", None, 409, "no other store can take")
    assert repeat(api, "PUT /v1/servers/storaged1/drain", {"partly": True})["draining"]
    assert {move["state"] for move in api.ok("GET /v1/moves")["items"]} == {"stuck"}
    wait("a finding about the moves", lambda: any("move" in it["found"] + it["remedy"] for it in api.ok("GET /v1/findings")["items"]))
    repeat(api, "DELETE /v1/servers/storaged1/drain")
    it.ubsctl("volume create single --size 4MiB --replicas 1 --server storaged2 --wait")
    api.refused("PUT /v1/servers/storaged2/maintenance", {"forSeconds": 600}, 409, "single")
    assert api.ok("PUT /v1/servers/storaged3/maintenance", {"forSeconds": 600})["maintenanceUntilUnixMs"] > 0
    repeat(api, "DELETE /v1/servers/storaged3/maintenance")


def a_viewer_changes_nothing(_, it):
    it.ubsctl("schedule create hourly --volume single --snapshots --every 1h --keep-last 1")
    hourly = {"name": "hourly", "action": "snapshot", "selector": {}, "everySeconds": 60, "keep": {"last": 1}}
    with serve(it, "viewer") as api:
        data = at_rest(api, "data")
        snapshot = f"/v1/volumes/{data['id']}/snapshots/ones"
        changes = {
            "create_volume": ("POST /v1/volumes", {"name": "new", "sizeBytes": 4 * MIB}),
            "delete_volume": (deletion(data, "&withSnapshots=true"), None),
            "restore_volume": (f"POST /v1/trash/{data['id']}/restore", None),
            "grow_volume": ("PUT /v1/volumes/data/size", {"sizeBytes": 32 * MIB}),
            "limit_volume": ("PUT /v1/volumes/data/limits", {"iopsMax": 100}),
            "label_volume": ("PATCH /v1/volumes/data/labels", {"labels": {"a": "b"}}),
            "attach_volume": ("PUT /v1/volumes/data/attachments/dev", None),
            "detach_volume": ("DELETE /v1/volumes/data/attachments/dev", None),
            "create_snapshot": ("POST /v1/volumes/data/snapshots", {"name": "new"}),
            "delete_snapshot": (f"DELETE {snapshot}?generation={api.ok(f'GET {snapshot}')['generation']}", None),
            "clone_snapshot": (f"POST {snapshot}/clones", {"name": "new"}),
            "roll_back": (f"POST {snapshot}/rollback", {"revision": data["revision"], "confirm": True}),
            "create_schedule": ("POST /v1/schedules", {**hourly, "name": "new"}),
            "replace_schedule": ("PUT /v1/schedules/hourly", hourly),
            "pause_schedule": ("PUT /v1/schedules/hourly/paused", {"paused": True}),
            "delete_schedule": ("DELETE /v1/schedules/hourly", None),
            "start_maintenance": ("PUT /v1/servers/storaged3/maintenance", {"forSeconds": 60}),
            "end_maintenance": ("DELETE /v1/servers/storaged3/maintenance", None),
            "start_drain": ("PUT /v1/servers/storaged3/drain", {"partly": True}),
            "end_drain": ("DELETE /v1/servers/storaged3/drain", None),
        }
        paths = api.ok("GET /v1/openapi.json")["paths"].values()
        assert set(changes) == {it["operationId"] for path in paths for method, it in path.items() if method != "get"}
        for route, body in changes.values():
            api.refused(route, body, 403, "may not")
        assert api.ok("GET /v1/status")["servers"] == 3


def without_metad(api, it):
    for member in (2, 3):
        it.dev(f"kill metad{member}")
    api.refused("GET /v1/volumes", None, 503, "no answer from metad")
    it.dev("start metad2")
    wait("a leader", lambda: api.send("GET /v1/volumes")[0] == 200)


if __name__ == "__main__":
    with cluster("--store-bytes 512MiB") as started, serve(started, "admin") as admin:
        steps = [
            volumes, snapshots, trash, volumes_that_no_revision_protects, schedules_and_backups, documents, servers,
            a_viewer_changes_nothing, without_metad,
        ]
        run_steps(steps, admin, started)
