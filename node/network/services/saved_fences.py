"""Store the fences of this node's service backends, and derive their targets from containers and announcements."""

from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

import msgspec
import trio

from cluster.backend_fences import BackendFences, FenceState, Target
from node.base import logs
from node.host.durable_file import write_durably
from scheduler.model.messages import NodeInstances

FILE = "fences"

log = logs.get("network")


class SavedFences(BackendFences):
    def __init__(self, directory: Path, containers: Collection[str]) -> None:
        self._path = directory / FILE
        self._lock = trio.Lock()
        state = _read(self._path)
        self._saved = msgspec.msgpack.encode(state)
        super().__init__(state, containers)

    async def save(self) -> None:
        """Make the current state durable. Raises OSError."""
        async with self._lock:
            content = msgspec.msgpack.encode(self.state)
            if content != self._saved:
                await trio.to_thread.run_sync(write_durably, self._path, content)
                self._saved = content


def _read(path: Path) -> FenceState:
    try:
        return msgspec.msgpack.decode(path.read_bytes(), type=FenceState)
    except FileNotFoundError:
        return FenceState()
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        log.warning("cannot read the addresses and ports of former service instances", path=str(path), why=str(error))
        return FenceState()


def port_purpose(service: str, container_port: int) -> str:
    return f"{service}:{container_port}"


def announced_targets(announcements: Iterable[NodeInstances]) -> Iterator[tuple[Target, str]]:
    """Yield the targets to which a node with these announcements may route, each with its purpose."""
    for announcement in announcements:
        for instance in announcement.instances:
            yield from ((address, announcement.service) for address in instance.addresses)
            for port in instance.ports:
                yield (port.protocol, port.target_port), port_purpose(announcement.service, port.container_port)
