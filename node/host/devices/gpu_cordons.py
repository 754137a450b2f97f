"""Store the GPUs that an operator has cordoned. A GPU's number can change, so a cordon names its identity."""

from collections.abc import Sequence
from pathlib import Path

import msgspec
import trio

from node.base.errors import NotFound
from node.host.devices.device_instances import GPU, DeviceIdentity, DeviceInstance, Instances, distinct
from node.host.durable_file import write_durably
from node.host.errors import HostError

type Cordons = tuple[tuple[DeviceIdentity, str], ...]
"""Each cordoned GPU with its `DeviceInstance.cordon`."""


class GpuCordons:
    def __init__(self, path: Path) -> None:
        """Load the cordons. Raises HostError if the file cannot be read."""
        self._path = path
        self._lock = trio.Lock()
        self.stored: Cordons = ()
        try:
            if path.exists():
                self.stored = msgspec.json.decode(path.read_bytes(), type=Cordons)
        except (OSError, msgspec.MsgspecError) as error:
            raise HostError(f"Cannot read {path}: {error}. Deleting the file uncordons this node's GPUs.") from error

    async def set(self, gpus: Sequence[DeviceInstance], text: str) -> None:
        """Cordon GPUs, or uncordon them if `text` is empty. Raises HostError if that cannot be stored."""
        async with self._lock:
            others = (entry for entry in self.stored if not any(gpu.identity.is_same(entry[0]) for gpu in gpus))
            cordons = (*others, *((gpu.identity, text) for gpu in gpus if text))
            try:
                await trio.to_thread.run_sync(write_durably, self._path, msgspec.json.encode(cordons))
            except OSError as error:
                raise HostError(f"Cannot store the GPUs' cordons in {self._path}: {error.strerror}.") from error
            self.stored = cordons


def with_cordons(described: Instances, cordons: Cordons) -> Instances:
    def marked(gpu: DeviceInstance) -> DeviceInstance:
        text = next((text for identity, text in cordons if identity.is_same(gpu.identity)), "")
        return msgspec.structs.replace(gpu, cordon=text)

    return {name: list(map(marked, devices)) if name == GPU else devices for name, devices in described.items()}


def select_gpus(described: Instances, node: str, names: str) -> list[DeviceInstance]:
    """Return the GPUs in a list of numbers or UUIDs, such as "0,3". Raises NotFound."""
    gpus = distinct(described.get(GPU, ()))
    by_name = {name: gpu for gpu in gpus for name in (str(gpu.index), gpu.uuid) if name}
    for name in names.split(","):
        if name not in by_name:
            numbers = ", ".join(map(str, sorted(gpu.index for gpu in gpus)))
            advice = f"Use a UUID or one of the numbers {numbers}." if gpus else "It lists no GPU devices."
            raise NotFound(f"Node {node} has no GPU {name!r}. {advice}")
    return [by_name[name] for name in dict.fromkeys(names.split(","))]
