"""Runs the stand-in for one sidecar: python3 -m sidecars NAME [OPTIONS OF THE REAL SIDECAR]."""

import argparse
import os
import signal

from .api import Api
from .attacher import Attacher
from .driver import Driver
from .liveness import serve_probes
from .provisioner import Provisioner
from .registrar import register
from .resizer import Resizer
from .snapshotter import Snapshotter

CONTROLLERS: dict[str, type[Provisioner | Attacher | Resizer | Snapshotter]] = {
    "provisioner": Provisioner,
    "attacher": Attacher,
    "resizer": Resizer,
    "snapshotter": Snapshotter,
}

parser = argparse.ArgumentParser(allow_abbrev=False)
parser.add_argument("name", choices=[*CONTROLLERS, "registrar", "liveness"])
parser.add_argument("--csi-address", required=True)
parser.add_argument("--kubelet-registration-path")
options, _ = parser.parse_known_args()

# The first process of a container ignores every signal for which it has no handler.
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
driver = Driver(options.csi_address)
if options.name == "registrar":
    register(driver, options.kubelet_registration_path)
elif options.name == "liveness":
    serve_probes(driver)
else:
    CONTROLLERS[options.name](Api.of_pod(), driver).start()
    signal.pause()
