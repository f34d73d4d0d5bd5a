"""Checks what the schemas do not cover: names that must match, and the fields of kinds that CRDs define."""

import sys

import yaml

DRIVER = "csi.ublkstor.io"
# The allowed fields of each kind, according to its CRD. `!` marks a required field.
CRDS = {
    "VolumeSnapshotClass": {"driver!", "deletionPolicy!", "parameters"},
    "VolumeGroupSnapshotClass": {"driver!", "deletionPolicy!", "parameters"},
    "VolumeSnapshot": {"spec!"},
    "SnapshotMetadataService": {"spec!"},
}
SPECS = {
    "VolumeSnapshot": {"source!", "volumeSnapshotClassName"},
    "SnapshotMetadataService": {"address!", "audience!", "caCert!"},
}
COMMON = {"apiVersion", "kind", "metadata"}

faults = []


def check_fields(where, has, wanted):
    names = {field.rstrip("!") for field in wanted}
    needed = {field[:-1] for field in wanted if field.endswith("!")}
    faults.extend(f"{where}: unknown field {field}" for field in sorted(has - names))
    faults.extend(f"{where}: {field} is missing" for field in sorted(needed - has))


def check_pod(where, spec, claims, there):
    """Checks that every object that a pod refers to exists."""
    volumes = {volume["name"] for volume in spec.get("volumes", [])} | {claim["metadata"]["name"] for claim in claims}
    for container in spec["containers"] + spec.get("initContainers", []):
        name = f"{where}/{container['name']}"
        mounted = {mount["name"] for mount in container.get("volumeMounts", [])}
        faults.extend(f"{name}: there is no volume {volume}" for volume in sorted(mounted - volumes))
        if ":" not in container["image"].rsplit("/")[-1]:
            faults.append(f"{name}: {container['image']} has no version")
    account = spec.get("serviceAccountName")
    if account and ("ServiceAccount", account) not in there:
        faults.append(f"{where}: there is no service account {account}")


def check(file, one, there):
    kind, where = one["kind"], f"{file}: {one['kind']}/{one['metadata']['name']}"
    if kind in CRDS:
        check_fields(where, set(one) - COMMON, CRDS[kind])
    if kind in SPECS:
        check_fields(f"{where}: spec", set(one["spec"]), SPECS[kind])
    for field in ("driver", "driverName", "provisioner"):
        if one.get(field, DRIVER) != DRIVER:
            faults.append(f"{where}: {field} is {one[field]}, not {DRIVER}")
    if kind in ("CSIDriver", "SnapshotMetadataService") and one["metadata"]["name"] != DRIVER:
        faults.append(f"{where}: its name must be that of the driver")
    template = one.get("spec", {}).get("template")
    if template:
        check_pod(where, template["spec"], one["spec"].get("volumeClaimTemplates", []), there)
        selected = one["spec"].get("selector", {}).get("matchLabels", {})
        if not selected.items() <= template["metadata"]["labels"].items():
            faults.append(f"{where}: its selector does not find its pods")
    if kind.endswith("RoleBinding") and (one["roleRef"]["kind"], one["roleRef"]["name"]) not in there:
        faults.append(f"{where}: there is no {one['roleRef']['name']}")


def main(files):
    all_of = {file: [one for one in yaml.safe_load_all(open(file, encoding="utf-8")) if one] for file in files}
    there = {(one["kind"], one["metadata"]["name"]) for ones in all_of.values() for one in ones}
    for file, ones in all_of.items():
        for one in ones:
            check(file, one, there)
    print("\n".join(faults) or f"{len(there)} objects in {len(files)} files agree")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
