"""A copy of the names that a node's containers can resolve, for the time in which its agent is not running."""

from pathlib import Path

import msgspec

from cluster.address_book import TaskAddresses
from node.network.dns.names import NameQuery, Requester
from node.network.dns.service_names import ServiceNames
from scheduler.model.service import Instance

FILE_NAME = "names"


class Snapshot(msgspec.Struct, kw_only=True):
    """The inputs of a `Resolver` at one time."""

    node: str
    routed: bool
    bridges: list[str]
    requesters: dict[str, Requester] = {}
    """The local containers by address."""
    local_tasks: dict[int, list[TaskAddresses]] = {}
    """The tasks on this node by job ID."""
    remote_tasks: dict[int, list[TaskAddresses]] = {}
    services: dict[str, dict[str, list[tuple[str, Instance]]]] = {}
    """The ready instances and their nodes, by service name and owner."""
    service_addresses: dict[str, str] = {}
    """The virtual addresses by service key."""
    scopes: dict[str, str] = {}
    """Each container's key in `aliases`. Containers that resolve all names alike share one."""
    aliases: dict[str, dict[str, str]] = {}
    """For each scope, the names that refer to another service name, or to "" if the service is hidden."""

    def tasks_of(self, query: NameQuery) -> list[TaskAddresses]:
        return self.local_tasks.get(query.job, []) + self.remote_tasks.get(query.job, [])

    def service_names(self) -> ServiceNames:
        return ServiceNames(
            self.node,
            lambda name: self.services.get(name, {}).items(),
            self.service_addresses.__getitem__,
            self._expand_name,
            routed=self.routed,
        )

    def _expand_name(self, container: str, name: str) -> str:
        if container not in self.scopes:
            return ""
        return self.aliases[self.scopes[container]].get(name, name)


def read_snapshot(directory: Path) -> Snapshot:
    """Return the stored snapshot. Raises OSError or msgspec.DecodeError."""
    return msgspec.msgpack.decode((directory / FILE_NAME).read_bytes(), type=Snapshot)


def write_snapshot(directory: Path, content: bytes) -> None:
    """Replace the stored snapshot, or delete it if `content` is empty. Raises OSError.

    The file is not synced, because no container survives a power failure.
    """
    path = directory / FILE_NAME
    if not content:
        path.unlink(missing_ok=True)
        return
    directory.mkdir(mode=0o700, exist_ok=True)
    scratch = path.with_suffix(".new")
    scratch.write_bytes(content)
    scratch.replace(path)
