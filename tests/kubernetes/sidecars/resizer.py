"""Stands in for csi-resizer: expands or modifies a volume when its claim changes. kubelet grows the file system."""

from .api import ATTRIBUTES_CLASS, CLAIM, VOLUME, Api, Object, bytes_of
from .control_loop import ControlLoop
from .driver import Driver, capability


class Resizer:
    def __init__(self, api: Api, driver: Driver) -> None:
        self.api, self.driver = api, driver

    def start(self) -> None:
        ControlLoop(self.api, CLAIM, self.expand).start()
        ControlLoop(self.api, CLAIM, self.modify).start()

    def modify(self, claim: Object) -> None:
        status, wanted = claim["status"], claim["spec"].get("volumeAttributesClassName")
        if status["phase"] != "Bound" or wanted in (None, status.get("currentVolumeAttributesClassName")):
            return
        volume = self.api.get(VOLUME, claim["spec"]["volumeName"])
        parameters = self.api.get(ATTRIBUTES_CLASS, wanted)["parameters"]
        request = {"volume_id": volume["spec"]["csi"]["volumeHandle"], "mutable_parameters": parameters}
        self.driver.call("Controller/ControllerModifyVolume", request)
        self.api.patch(VOLUME, volume, {"spec": {"volumeAttributesClassName": wanted}})
        self.api.patch_status(CLAIM, claim, {"currentVolumeAttributesClassName": wanted})

    def expand(self, claim: Object) -> None:
        status, wanted = claim["status"], claim["spec"]["resources"]["requests"]["storage"]
        if status["phase"] != "Bound":
            return
        current = status.get("allocatedResources", status["capacity"])["storage"]
        if bytes_of(wanted) <= bytes_of(current):
            return
        volume = self.api.get(VOLUME, claim["spec"]["volumeName"])
        csi = volume["spec"]["csi"]
        request = {
            "volume_id": csi["volumeHandle"],
            "capacity_range": {"required_bytes": bytes_of(wanted)},
            "volume_capability": capability(volume["spec"], csi["fsType"]),
        }
        expanded = self.driver.call("Controller/ControllerExpandVolume", request)
        size = {"storage": expanded["capacity_bytes"]}
        self.api.patch(VOLUME, volume, {"spec": {"capacity": size}})
        change: Object = {"allocatedResources": {"storage": wanted}}
        if expanded.get("node_expansion_required"):
            change["allocatedResourceStatuses"] = {"storage": "NodeResizePending"}
            change["conditions"] = [{"type": "FileSystemResizePending", "status": "True"}]
        else:
            change["capacity"] = size
        self.api.patch_status(CLAIM, claim, change)
