"""Relays clientd's host socket to the CSI node plugin, and replaces each NBD export in its answers with a loop device.

Usage: python3 -m devices SCHEMA RUN_DIRECTORY LOOP_DEVICE...

RUN_DIRECTORY is the node's /run. This process runs outside the node, because it stands in for a part of the kernel:
its devices outlive the pod of clientd.
"""

import asyncio
import importlib
import sys
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from .loop_device import LoopDevice

# This is pycapnp. mypy would take an import statement for the directory capnp of the repository.
capnp = importlib.import_module("capnp")
SCHEMA = capnp.load(sys.argv[1])
RUN = Path(sys.argv[2])
CLIENTD = RUN / "ublkstor/clientd"
SOCKET = RUN / "ublkstor/devices.sock"
POLL_SECONDS = 0.5


def volume_id(held: Any) -> str:
    return str(uuid.UUID(int=held.report.volume.high << 64 | held.report.volume.low))


@asynccontextmanager
async def clientd() -> AsyncIterator[Any]:
    stream = await capnp.AsyncIoStream.create_unix_connection(str(CLIENTD / "host.sock"))
    client = capnp.TwoPartyClient(stream)
    try:
        yield client.bootstrap().cast_as(SCHEMA.Host)
    finally:
        client.close()
        stream.close()


class Devices:
    def __init__(self, paths: list[str]) -> None:
        self.paths = paths
        self.of_volume: dict[str, LoopDevice] = {}
        self.lock = asyncio.Lock()

    def update(self, volumes: dict[str, str]) -> None:
        """Opens and closes devices. `volumes` has the NBD URI of each volume that should be attached, if it has one."""
        for volume, device in list(self.of_volume.items()):
            if volume not in volumes:
                device.close()
            if device.is_released():
                print(f"{volume}: released {device.path}", file=sys.stderr)
                del self.of_volume[volume]
        for volume, uri in volumes.items():
            if uri and volume not in self.of_volume:
                free = [path for path in self.paths if all(path != used.path for used in self.of_volume.values())]
                if not free:
                    raise OSError(f"all {len(self.paths)} loop devices of this node are in use")
                self.of_volume[volume] = LoopDevice(free[0], CLIENTD / "nbd.sock", volume, RUN)
                print(f"{volume}: created {free[0]}", file=sys.stderr)

    async def follow_clientd(self) -> None:
        """Keeps the devices in step with clientd. They stay as they are while clientd is down."""
        last_error = ""
        while True:
            try:
                async with clientd() as host:
                    state = (await host.state(0)).state
                    volumes = {volume_id(held): held.report.device for held in state.volumes if held.wanted}
                    # A restarted clientd lists no volumes until it has reached metad.
                    unwanted = {volume_id(held) for held in state.volumes if not held.wanted}
                    kept = {volume: "" for volume in self.of_volume if volume not in unwanted}
                async with self.lock:
                    await asyncio.to_thread(self.update, kept | volumes)
                last_error = ""
            except (OSError, capnp.KjException) as error:
                if str(error) != last_error:
                    print(f"cannot update the devices: {error}", file=sys.stderr)
                last_error = str(error)
            await asyncio.sleep(POLL_SECONDS)

    async def path_of(self, volume: str) -> str:
        """Returns the volume's device, with its current size, or an empty string."""
        async with self.lock:
            device = self.of_volume.get(volume)
            if not device or not device.is_open():
                return ""
            await asyncio.to_thread(device.grow)
            return device.path


class Relay(SCHEMA.Host.Server):  # type: ignore[name-defined, misc]
    def __init__(self, devices: Devices) -> None:
        self.devices = devices

    async def state(self, after: int, _context: Any) -> None:
        async with clientd() as host:
            state = (await host.state(after)).state.as_builder()
        for held in state.volumes:
            if held.report.device:
                held.report.device = await self.devices.path_of(volume_id(held))
        _context.results.state = state

    async def mayFormat(self, volume: Any, epoch: int, _context: Any) -> None:
        async with clientd() as host:
            _context.results.may = (await host.mayFormat(volume, epoch)).may

    async def record(self, volume: Any, epoch: int, content: Any, _context: Any) -> None:
        async with clientd() as host:
            _context.results.ours = (await host.record(volume, epoch, content)).ours

    async def renew(self, volume: Any, _context: Any) -> None:
        async with clientd() as host:
            await host.renew(volume)


async def main() -> None:
    devices = Devices(sys.argv[3:])

    async def serve(stream: Any) -> None:
        await capnp.TwoPartyServer(stream, bootstrap=Relay(devices)).on_disconnect()

    SOCKET.parent.mkdir(exist_ok=True)
    async with await capnp.AsyncIoStream.create_unix_server(serve, str(SOCKET)):
        await devices.follow_clientd()


asyncio.run(capnp.run(main()))
