"""Calls the CSI driver. Messages are dictionaries, with the field names of csi.proto."""

from pathlib import Path
from typing import Any

import grpc  # type: ignore[import-untyped]
from google.protobuf import (  # type: ignore[import-untyped]
    descriptor_pb2,
    descriptor_pool,
    json_format,
    message_factory,
)

from .api import Object
from .control_loop import log

TIMEOUT = 60

POOL = descriptor_pool.DescriptorPool()
# cluster/images.py compiles csi.proto and registration.proto into this file.
for file in descriptor_pb2.FileDescriptorSet.FromString(Path(__file__).with_name("protocols.bin").read_bytes()).file:
    POOL.Add(file)
FACTORY = message_factory.MessageFactory(POOL)


def message_class(name: str) -> Any:
    return FACTORY.GetPrototype(POOL.FindMessageTypeByName(name))


class DriverError(Exception):
    pass


class Driver:
    def __init__(self, path: str) -> None:
        options = [("grpc.default_authority", "localhost"), ("grpc.max_reconnect_backoff_ms", 1000)]
        self.channel = grpc.insecure_channel(f"unix://{path}", options)
        self.name: str = self.call("Identity/GetPluginInfo", {})["name"]

    def call(self, method: str, request: Object) -> Object:
        service, name = method.split("/")
        stub = self.channel.unary_unary(f"/csi.v1.{method}")
        message = json_format.ParseDict(request, message_class(f"csi.v1.{name}Request")())
        try:
            encoded = stub(message.SerializeToString(), timeout=TIMEOUT, wait_for_ready=True)
        except grpc.RpcError as error:
            raise DriverError(f"{name}: {error.code().name}: {error.details()}") from None
        decoded = message_class(f"csi.v1.{name}Response").FromString(encoded)
        response: Object = json_format.MessageToDict(decoded, preserving_proto_field_name=True)
        if service != "Identity" and name != "ListVolumes":
            log.info("%s %s: %s", name, request, response)
        return response


def capability(spec: Object, fs_type: str) -> Object:
    """Returns the capability for the specification of a claim or a PersistentVolume with a file system."""
    modes = {
        "ReadWriteOnce": "SINGLE_NODE_MULTI_WRITER",
        "ReadWriteOncePod": "SINGLE_NODE_SINGLE_WRITER",
        "ReadOnlyMany": "MULTI_NODE_READER_ONLY",
    }
    return {"mount": {"fs_type": fs_type}, "access_mode": {"mode": modes[spec["accessModes"][0]]}}
