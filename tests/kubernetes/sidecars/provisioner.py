"""Stands in for csi-provisioner: creates a volume for each claim, and deletes released volumes."""

import os

from .api import (
    CAPACITY,
    CLAIM,
    CSI_NODE,
    EVENT,
    NODE,
    SNAPSHOT,
    SNAPSHOT_CONTENT,
    STORAGE_CLASS,
    VOLUME,
    Api,
    Object,
    bytes_of,
)
from .control_loop import ControlLoop
from .driver import Driver, DriverError, capability

PROVISIONER = "volume.kubernetes.io/storage-provisioner"
PROVISIONED_BY = "pv.kubernetes.io/provisioned-by"
SELECTED_NODE = "volume.kubernetes.io/selected-node"
RESERVED = "csi.storage.k8s.io/"


class Provisioner:
    def __init__(self, api: Api, driver: Driver) -> None:
        self.api, self.driver = api, driver

    def start(self) -> None:
        ControlLoop(self.api, CLAIM, self.provision).start()
        ControlLoop(self.api, VOLUME, self.delete).start()
        ControlLoop(self.api, CSI_NODE, self.publish_capacity).start()

    def publish_capacity(self, node: Object) -> None:
        """Tells the scheduler how large a volume can be on a node. The watch repeats this call every minute."""
        name = node["metadata"]["name"]
        for storage_class in filter(waits_for_pod, self.api.all(STORAGE_CLASS)):
            class_name = storage_class["metadata"]["name"]
            for topology in self.topologies(name):
                request = {"parameters": storage_class.get("parameters"), "accessible_topology": topology}
                size = self.driver.call("Controller/GetCapacity", request).get("available_capacity", "0")
                new = {
                    "metadata": {"name": f"{class_name}-{name}", "namespace": os.environ["NAMESPACE"]},
                    "storageClassName": class_name,
                    "nodeTopology": {"matchLabels": {"kubernetes.io/hostname": name}},
                }
                self.api.patch(CAPACITY, self.api.ensure(CAPACITY, new), {"capacity": size})

    def provision(self, claim: Object) -> None:
        metadata, spec = claim["metadata"], claim["spec"]
        name = f"pvc-{metadata['uid']}"
        is_ours = metadata.get("annotations", {}).get(PROVISIONER) == self.driver.name
        if not is_ours or spec.get("volumeName") or self.api.find(VOLUME, name):
            return
        storage_class = self.api.get(STORAGE_CLASS, spec["storageClassName"])
        node = metadata["annotations"].get(SELECTED_NODE)
        if waits_for_pod(storage_class) and not node:
            return
        parameters = storage_class.get("parameters", {})
        fs_type = parameters.get(f"{RESERVED}fstype", "ext4")
        extra = {"pvc/name": metadata["name"], "pvc/namespace": metadata["namespace"], "pv/name": name}
        topologies = self.topologies(node)
        request = {
            "name": name,
            "capacity_range": {"required_bytes": bytes_of(spec["resources"]["requests"]["storage"])},
            "volume_capabilities": [capability(spec, fs_type)],
            "parameters": {key: value for key, value in parameters.items() if not key.startswith(RESERVED)}
            | {RESERVED + key: value for key, value in extra.items()},
            "volume_content_source": self.source(claim),
            "accessibility_requirements": {"requisite": topologies, "preferred": topologies},
        }
        volume = self.create_volume(claim, request)
        if request["volume_content_source"] and "content_source" not in volume:
            raise ValueError("CreateVolume did not confirm the source of the volume")
        csi = {"driver": self.driver.name, "volumeHandle": volume["volume_id"], "fsType": fs_type}
        new = {
            "accessModes": spec["accessModes"],
            "capacity": {"storage": volume["capacity_bytes"]},
            "claimRef": {key: metadata[key] for key in ("name", "namespace", "uid")},
            "csi": csi | {"volumeAttributes": volume.get("volume_context")},
            "mountOptions": storage_class.get("mountOptions"),
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term(one) for one in volume["accessible_topology"]]}},
            "persistentVolumeReclaimPolicy": storage_class["reclaimPolicy"],
            "storageClassName": spec["storageClassName"],
        }
        annotations = {PROVISIONED_BY: self.driver.name}
        self.api.create(VOLUME, {"metadata": {"name": name, "annotations": annotations}, "spec": new})

    def create_volume(self, claim: Object, request: Object) -> Object:
        try:
            return dict(self.driver.call("Controller/CreateVolume", request)["volume"])
        except DriverError as error:
            subject = {key: claim["metadata"][key] for key in ("name", "namespace", "uid")}
            event = {
                "metadata": {"generateName": f"{subject['name']}-", "namespace": subject["namespace"]},
                "involvedObject": subject | {"kind": CLAIM.name},
                "type": "Warning",
                "reason": "ProvisioningFailed",
                "message": str(error),
            }
            self.api.create(EVENT, event)
            raise

    def topologies(self, selected: str | None) -> list[Object]:
        """Returns the distinct topologies of the nodes that have the driver, or only that of the selected node."""
        labels = {node["metadata"]["name"]: node["metadata"]["labels"] for node in self.api.all(NODE)}
        found: list[Object] = []
        for node in self.api.all(CSI_NODE):
            for driver in node["spec"]["drivers"] or []:
                topology = {"segments": {key: labels[node["metadata"]["name"]][key] for key in driver["topologyKeys"]}}
                if topology not in found and selected in (None, node["metadata"]["name"]):
                    found.append(topology)
        return found

    def source(self, claim: Object) -> Object | None:
        source, namespace = claim["spec"].get("dataSource"), claim["metadata"]["namespace"]
        if not source:
            return None
        if source["kind"] == CLAIM.name:
            volume = self.api.get(VOLUME, self.api.get(CLAIM, source["name"], namespace)["spec"]["volumeName"])
            return {"volume": {"volume_id": volume["spec"]["csi"]["volumeHandle"]}}
        status = self.api.get(SNAPSHOT, source["name"], namespace).get("status", {})
        if not status.get("readyToUse"):
            raise ValueError(f"the snapshot {source['name']} is not ready")
        content = self.api.get(SNAPSHOT_CONTENT, status["boundVolumeSnapshotContentName"])
        if bytes_of(claim["spec"]["resources"]["requests"]["storage"]) < content["status"]["restoreSize"]:
            raise ValueError(f"the claim requests less than the snapshot's {content['status']['restoreSize']} bytes")
        return {"snapshot": {"snapshot_id": content["status"]["snapshotHandle"]}}

    def delete(self, volume: Object) -> None:
        is_released = volume["status"].get("phase") == "Released" and "deletionTimestamp" not in volume["metadata"]
        if is_released and volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete":
            self.driver.call("Controller/DeleteVolume", {"volume_id": volume["spec"]["csi"]["volumeHandle"]})
            self.api.delete(VOLUME, volume)


def waits_for_pod(storage_class: Object) -> bool:
    return bool(storage_class["volumeBindingMode"] == "WaitForFirstConsumer")


def term(topology: Object) -> Object:
    segments = topology["segments"].items()
    return {"matchExpressions": [{"key": key, "operator": "In", "values": [value]} for key, value in segments]}
