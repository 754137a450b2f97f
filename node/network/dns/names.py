"""The syntax, visibility and addresses of the DNS names of tasks and services.

    task-INDEX.job-ID.fofoca    a task (rank-RANK is an alias, and means the requester's own gang in an array)
    jobID-INDEX.fofoca          a task by its default host name (FOFOCA_PEERS)
    job-ID.fofoca               all running tasks of a job
    NAME.fofoca                 the ready instances of the requester's service (its own project first)
    NAME.OWNER.fofoca           the same for any owner whose instances are open to others
    job-ID.NAME.OWNER.fofoca    one instance, as named in SRV responses
    tasks.NAME                  the addresses of a service's ready instances, as in Docker Swarm
    _http._tcp.NAME.fofoca      one published port of a service, for SRV queries (RFC 2782)
    NODE.job-ID.fofoca          a gang's first member on that node, so that node names work as host names

A job's containers have `job-ID.fofoca` as a search domain in resolv.conf, so the first label is sufficient there.
Containers can resolve only their owner's tasks and services. Other owners' names appear not to exist.
"""

import re
from collections.abc import Iterable

import msgspec

from cluster.address_book import TaskAddresses
from scheduler.model.layout import RANK_STRIDE

DOMAIN = "fofoca"
_NAME = re.compile(rf"(?:(?:task|rank)-(\d{{1,15}})\.)?job-(\d{{1,18}})\.{DOMAIN}")
# [_PORT._PROTOCOL.][job-ID.]NAME[.OWNER].fofoca
_SERVICE = re.compile(
    rf"(?:_([a-z0-9-]{{1,63}})\._(tcp|udp)\.)?(?:job-(\d{{1,18}})\.)?([a-z][a-z0-9_-]{{0,62}})(?:\.(.+))?\.{DOMAIN}"
)
_HOST_NAME = re.compile(rf"job(\d{{1,18}})-(\d{{1,15}})(?:\.job-\1)?\.{DOMAIN}")


class NameQuery(msgspec.Struct, frozen=True):
    """A parsed task name. An `index` of None means all tasks of the job."""

    job: int
    index: int | None


class Requester(msgspec.Struct, frozen=True):
    """The task that sent a DNS query.

    `gang_size` is 0 if the task is not in a gang. Otherwise the gang runs on `gang_nodes`. `container` is the task's
    container name on this node. `Attachment` describes the last three fields.
    """

    owner: str
    job: int
    gang_size: int = 0
    gang_nodes: tuple[str, ...] = ()
    container: str = ""
    gang_first_ranks: tuple[int, ...] = ()
    gang_element: int | None = None
    internal: bool = False

    def query_for(self, name: str) -> NameQuery | None:
        """Parse a lowercase task name, which can be relative to this task's gang."""
        query = parse(name) or self.member_on(name)
        if query is not None and query.job == self.job and re.match(r"rank-\d+\.", name):
            return self._member(query.index or 0)
        return query

    def _member(self, rank: int) -> NameQuery:
        if self.gang_element is None:
            return NameQuery(self.job, rank)
        return NameQuery(self.job, self.gang_element + rank * RANK_STRIDE)

    def member_on(self, name: str) -> NameQuery | None:
        """Resolve a lowercase NODE.job-ID name to the first member of this task's gang on that node."""
        node, _, rest = name.partition(".")
        if rest != f"job-{self.job}.{DOMAIN}":
            return None
        node_index = next((index for index, gang_node in enumerate(self.gang_nodes) if gang_node.lower() == node), None)
        if node_index is None:
            return None
        if self.gang_first_ranks:
            return self._member(self.gang_first_ranks[node_index])
        return self._member(node_index * (self.gang_size // len(self.gang_nodes)))

    def is_gang_member(self, query: NameQuery) -> bool:
        """Return whether the query names a member of this task's gang, whether it is starting, running or finished."""
        if query.index is None:
            return False
        rank = query.index if self.gang_element is None else query.index // RANK_STRIDE
        return rank < self.gang_size and query == self._member(rank)

    def may_exist_soon(self, query: NameQuery) -> bool:
        """Return whether the name may exist soon, because it belongs to the same job or gang."""
        return self.is_gang_member(query) or (query.job == self.job and not self.gang_size)


class ServiceQuery(msgspec.Struct, frozen=True):
    """A parsed service name.

    - `owner`: the owner as written, or None for the requester's owner.
    - `job`: one instance, or 0 for all instances.
    - `port`: a number or a name from /etc/services, used with `protocol`.
    """

    name: str
    owner: str | None
    job: int = 0
    port: str = ""
    protocol: str = ""


def is_cluster_name(name: str) -> bool:
    """Return whether the name is in Fofoca's domain, in which case the query is never forwarded."""
    return name == DOMAIN or name.endswith(f".{DOMAIN}")


def parse(name: str) -> NameQuery | None:
    if match := _HOST_NAME.fullmatch(name):
        job, index = match.groups()
        return NameQuery(int(job), int(index))
    match = _NAME.fullmatch(name)
    if not match:
        return None
    index, job = match.groups()
    return NameQuery(int(job), int(index) if index else None)


def parse_service(name: str) -> ServiceQuery | None:
    """Parse a lowercase service name. Underscores become hyphens, so a Compose file's `my_db` resolves to `my-db`."""
    match = _SERVICE.fullmatch(name)
    if match is None:
        return None
    port, protocol, job, service, owner = match.groups()
    return ServiceQuery(service.replace("_", "-"), owner, int(job or 0), port or "", protocol or "")


def parse_tasks(name: str) -> ServiceQuery | None:
    """Parse `tasks.NAME`. It has no domain, because musl does not apply search domains to a name with a dot."""
    match = re.fullmatch(r"tasks\.([a-z][a-z0-9_-]{0,62})", name)
    return ServiceQuery(match[1].replace("_", "-"), owner=None) if match else None


def by_address(tasks: Iterable[TaskAddresses]) -> dict[str, TaskAddresses]:
    """Index tasks for reverse lookups. If several have the same address, the last one wins."""
    return {address: task for task in tasks for address in task.addresses}


def find(query: NameQuery, owner: str, tasks: Iterable[TaskAddresses]) -> list[str]:
    """Return the addresses of the owner's tasks that match the query, ordered by index and without duplicates."""
    matches = [
        task for task in tasks if (task.owner, task.job) == (owner, query.job) and query.index in (None, task.index)
    ]
    return list(dict.fromkeys(address for task in sorted(matches) for address in task.addresses))
