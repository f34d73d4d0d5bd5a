"""The names, addresses and files of the cluster."""

from dataclasses import dataclass
from pathlib import Path

from .downloads import Downloads

NODES = ["node1", "node2", "node3"]
LOOP_DEVICES_PER_NODE = 4

# These addresses exist only in the test's network namespaces. The API server, DNS and the bucket are at CONTROL.
CONTROL = "10.77.0.1"
API_SERVER = f"https://{CONTROL}"
SERVICE_RANGE = "10.96.0.0/24"
API_SERVICE = "10.96.0.1"


@dataclass(frozen=True)
class Setup:
    """The resources that the outer process has prepared for the cluster."""

    work: Path
    logs: Path
    downloads: Downloads
    real_sidecars: Path | None
    loop_devices: dict[str, list[str]]
    scenarios: list[str]

    @property
    def shared(self) -> Path:
        """The directory that every node has at /shared. It survives the death of a node."""
        return self.work / "shared"

    @property
    def images(self) -> Path:
        return self.shared / "images"

    @property
    def old_chart(self) -> Path:
        """The chart of release 0.3, if a scenario needs it."""
        return self.work / "old-chart"

    @property
    def credentials(self) -> Path:
        return self.shared / "credentials"

    @property
    def kubeconfig(self) -> Path:
        """The default location for kubectl and helm, whose home is the work directory."""
        return self.work / ".kube/config"
