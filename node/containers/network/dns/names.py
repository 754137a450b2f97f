"""The DNS names of tasks and services: their syntax, who may look them up, and which addresses they have. Pure.

    task-INDEX.job-ID.fofoca    a task; rank-INDEX is the same, as gangs say it
    jobID-INDEX.fofoca          the same by the host name that it has unless its job says otherwise (FOFOCA_PEERS)
    job-ID.fofoca               all running tasks of a job
    NAME.fofoca                 the ready instances of a service of the asker's, inside a project first of its own
    NAME.OWNER.fofoca           the same, of any owner's whose instances are open to others
    job-ID.NAME.OWNER.fofoca    one of them, as answers of type SRV name it
    _http._tcp.NAME.fofoca      for questions of type SRV: one of its published ports (RFC 2782)

    NODE.job-ID.fofoca          in a gang: its first member on that node, so that a node's name is as good as a member's

In a job's own containers `.job-ID.fofoca` is added by their resolv.conf, so there the first word will do.

Containers see only the names of their owner's tasks and services. Those of others look like names that don't exist.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

import msgspec

DOMAIN = "fofoca"
_NAME = re.compile(rf"(?:(?:task|rank)-(\d{{1,10}})\.)?job-(\d{{1,18}})\.{DOMAIN}")
_SERVICE = re.compile(
    rf"(?:_([a-z0-9-]{{1,63}})\._(tcp|udp)\.)?(?:job-(\d{{1,18}})\.)?([a-z][a-z0-9_-]{{0,62}})(?:\.(.+))?\.{DOMAIN}"
)
_HOST_NAME = re.compile(rf"job(\d{{1,18}})-(\d{{1,10}})(?:\.job-\1)?\.{DOMAIN}")


class NameQuery(msgspec.Struct, frozen=True):
    """What a name means; index None: all tasks of the job."""

    job: int
    index: int | None


class Requester(msgspec.Struct, frozen=True):
    """The task that asks for a name. `gang_size` 0: it is in no gang; else the gang runs on `gang_nodes`.

    `container`: its name on this node.
    """

    owner: str
    job: int
    gang_size: int = 0
    gang_nodes: tuple[str, ...] = ()
    container: str = ""

    def member_on(self, name: str) -> NameQuery | None:
        """Return the name of the member of this task's gang that runs on a node; names are in small letters."""
        node, _, rest = name.partition(".")
        if rest != f"job-{self.job}.{DOMAIN}":
            return None
        node_index = next((at for at, each in enumerate(self.gang_nodes) if each.lower() == node), None)
        return (
            NameQuery(self.job, node_index * (self.gang_size // len(self.gang_nodes)))
            if node_index is not None
            else None
        )

    def is_gang_member(self, query: NameQuery) -> bool:
        """Whether the name is that of a member of the task's own gang, which runs, is about to, or has ended."""
        return query.job == self.job and query.index is not None and query.index < self.gang_size

    def may_exist_soon(self, query: NameQuery) -> bool:
        """Whether the name may exist in a moment: it is of the same job or gang."""
        return self.is_gang_member(query) or (query.job == self.job and not self.gang_size)


class ServiceQuery(msgspec.Struct, frozen=True):
    """A service by its name. `owner`: as it was written; None: the asker. `job`: only this instance; 0: all.

    `port`: a number or a name of /etc/services, with its `protocol`.
    """

    name: str
    owner: str | None
    job: int = 0
    port: str = ""
    protocol: str = ""


class TaskAddresses(msgspec.Struct, frozen=True, order=True, array_like=True):
    """A running task on any node: its owner, its job, and its addresses."""

    owner: str
    job: int
    index: int
    addresses: tuple[str, ...]


def is_cluster_name(name: str) -> bool:
    """Whether the name is in Fofoca's domain, so that no other server is asked for it."""
    return name == DOMAIN or name.endswith(f".{DOMAIN}")


def parse(name: str) -> NameQuery | None:
    if match := _HOST_NAME.fullmatch(name):
        return NameQuery(int(match[1]), int(match[2]))
    match = _NAME.fullmatch(name)
    return NameQuery(int(match[2]), int(match[1]) if match[1] else None) if match else None


def parse_service(name: str) -> ServiceQuery | None:
    """Read the name of a service, in small letters; a Compose file's `my_db` is called `my-db` here."""
    match = _SERVICE.fullmatch(name)
    if match is None:
        return None
    port, protocol, job, service, owner = match.groups()
    return ServiceQuery(service.replace("_", "-"), owner, int(job or 0), port or "", protocol or "")


def find(query: NameQuery, owner: str, tasks: Iterable[TaskAddresses]) -> list[str]:
    """Return the addresses of the owner's tasks that the name means, in order of index, without duplicates."""
    matches = [
        each for each in tasks if (each.owner, each.job) == (owner, query.job) and query.index in (None, each.index)
    ]
    return list(dict.fromkeys(address for each in sorted(matches) for address in each.addresses))
