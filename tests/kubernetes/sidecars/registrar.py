"""Stands in for csi-node-driver-registrar: announces the node plugin to kubelet."""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import Queue

import grpc  # type: ignore[import-untyped]

from .control_loop import log
from .driver import Driver, message_class


def register(driver: Driver, endpoint: str) -> None:
    """Exits if kubelet reports a failure, as the real sidecar does. The restart of the container is the retry."""
    failures: Queue[str] = Queue()

    def get_info(_request: bytes, _context: object) -> bytes:
        info = message_class("pluginregistration.PluginInfo")
        plugin = info(type="CSIPlugin", name=driver.name, endpoint=endpoint, supported_versions=["1.0.0"])
        return bytes(plugin.SerializeToString())

    def notify(request: bytes, _context: object) -> bytes:
        status = message_class("pluginregistration.RegistrationStatus").FromString(request)
        log.info("registered: %s", status.plugin_registered)
        if not status.plugin_registered:
            failures.put(status.error)
        return b""

    calls = {"GetInfo": get_info, "NotifyRegistrationStatus": notify}
    handlers = {name: grpc.unary_unary_rpc_method_handler(call) for name, call in calls.items()}
    service = grpc.method_handlers_generic_handler("pluginregistration.Registration", handlers)
    socket = Path(f"/registration/{driver.name}-reg.sock")
    socket.unlink(missing_ok=True)
    server = grpc.server(ThreadPoolExecutor(1), [service])
    server.add_insecure_port(f"unix://{socket}")
    server.start()
    sys.exit(f"kubelet could not register the driver: {failures.get()}")
