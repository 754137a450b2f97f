"""Find the addresses of a job's tasks when a container queries their names.

The job's home node reports where the tasks run, and exchanges with those nodes provide the addresses. They also prepare
both firewalls for the connection that usually follows. Without the home node, all nodes are consulted.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

import trio
from msgspec.structs import replace

from cluster.address_book import AddressBook, TaskAddresses, is_within
from node.base import logs
from node.base.errors import Busy, PeerError
from node.network.dns.names import NameQuery, Requester
from node.network.remote.exchanges import Exchanges
from node.network.routes import has_route_to
from node.peers.method import Method, msgpack
from node.peers.rpc import Peers

Locations = dict[str, list[int]]
"""The indices of a job's active tasks by node."""

LOCATE = Method("network.locate", msgpack(tuple[str, int]), msgpack(Locations))
LOCATE_TIMEOUT_S = 0.5
LOCATIONS_TTL_S = 0.2
LISTING_TTL_S = 1.0
"""How long the name of a task that has exited can still resolve."""
SEARCH_INTERVAL_S = 2.0
"""The shortest time between two searches of all nodes."""
SEARCHED_NODES_PER_S = 50
CONFIRM_TIMEOUT_S = 0.3
"""How long a query waits for newer addresses if some are already known."""
SEARCH_TIMEOUT_S = 2.0
ROUTES_TTL_S = 5.0
ANSWERS_MAX = 5_000
"""More addresses than fit in any DNS response."""

log = logs.get("network")


def serve_locations(peers: Peers, task_locations: Callable[[str, int], Locations]) -> None:
    """Report the locations of this home's tasks to other nodes."""

    async def on_locate(_sender: str, request: tuple[str, int]) -> Locations:
        return task_locations(*request)

    peers.register(LOCATE, on_locate)


@dataclass(slots=True)
class _Lookup:
    """A request to a home node, which concurrent queries share."""

    done: trio.Event = field(default_factory=trio.Event)
    locations: Locations = field(default_factory=dict)


class TaskNames:
    def __init__(self, book: AddressBook, exchanges: Exchanges, peers: Peers, nursery: trio.Nursery) -> None:
        self._book = book
        self._exchanges = exchanges
        self._peers = peers
        self._nursery = nursery
        self._lookups: dict[tuple[str, int], _Lookup] = {}
        self._routes: dict[str, bool] = {}
        self._routes_expire_s = 0.0

    def tasks_of(self, query: NameQuery) -> list[TaskAddresses]:
        """Return the known tasks that match a query."""
        matches = _matching(query, self._book.local_tasks())
        if matches and query.index is not None:
            return matches
        for node, tasks in self._book.remote_tasks(query.job).items():
            if len(matches) < ANSWERS_MAX:
                matches += self._reachable(node, _matching(query, tasks))
        return matches

    def remote_tasks(self) -> Iterator[TaskAddresses]:
        """Yield the known tasks on other nodes whose owners have containers here."""
        owners = self._book.local_owners()
        for node, peer in self._book.peers.items():
            if peer.tasks:
                yield from self._reachable(node, [task for task in peer.tasks if task.owner in owners])

    def _reachable(self, node: str, tasks: list[TaskAddresses]) -> list[TaskAddresses]:
        """Omit the addresses without a route, because programs try the first address that they receive."""
        pools = self._book.peers[node].pools
        if not tasks or len(pools) == 1:
            return tasks
        routed_pools = tuple(filter(self._has_route_to, pools))
        if routed_pools == pools:
            return tasks
        return [_restricted(task, routed_pools) for task in tasks]

    def _has_route_to(self, pool: str) -> bool:
        if trio.current_time() >= self._routes_expire_s:
            self._routes.clear()
            self._routes_expire_s = trio.current_time() + ROUTES_TTL_S
        if pool not in self._routes:
            self._routes[pool] = has_route_to(pool)
        return self._routes[pool]

    async def refresh(self, query: NameQuery, requester: Requester) -> None:
        """Update the listings on which the response to a query depends."""
        is_single = query.index is not None
        if is_single and _matching(query, self._book.local_tasks()):
            return
        with trio.move_on_after(CONFIRM_TIMEOUT_S):
            await self._exchanges.refresh(self._holders(query, requester), LISTING_TTL_S)
        is_known = bool(self._holders(query, requester))
        if (is_single and is_known) or not self._exchanges.partners(self._book.peers):
            return
        with trio.move_on_after(CONFIRM_TIMEOUT_S if is_known else SEARCH_TIMEOUT_S):
            if query.job == requester.job and requester.gang_nodes:
                # A member's node starts an exchange itself, so this only replaces one that has failed.
                await self._exchanges.refresh(requester.gang_nodes, self._search_interval_s())
            else:
                locations = await self._locate(requester.owner, query.job)
                await self._exchanges.refresh(self._incomplete(query, locations))

    def _holders(self, query: NameQuery, requester: Requester) -> list[str]:
        by_node = self._book.remote_tasks(query.job)
        return [
            node for node, tasks in by_node.items() if tasks[0].owner == requester.owner and _matching(query, tasks)
        ]

    def _incomplete(self, query: NameQuery, locations: Locations) -> Iterator[str]:
        """Yield the nodes that run a matching task that is missing from their listing."""
        by_node = self._book.remote_tasks(query.job)
        for node, indices in locations.items():
            missing = set(indices) - {task.index for task in by_node.get(node, ())}
            if missing and (query.index is None or query.index in missing):
                yield node

    async def _locate(self, owner: str, job: int) -> Locations:
        lookup = self._lookups.get((owner, job))
        if lookup is None:
            lookup = self._lookups[owner, job] = _Lookup()
            self._nursery.start_soon(self._look_up, owner, job, lookup)
        await lookup.done.wait()
        return lookup.locations

    async def _look_up(self, owner: str, job: int, lookup: _Lookup) -> None:
        try:
            if home := self._peers.home_of(job):
                lookup.locations = await self._peers.call(home, LOCATE, (owner, job), LOCATE_TIMEOUT_S)
        except (PeerError, Busy) as error:
            log.debug("cannot locate a job's tasks at its home node", job=job, why=str(error))
            home = None
        if home is None:
            with trio.move_on_after(LOCATE_TIMEOUT_S):
                await self._exchanges.refresh(self._book.peers, self._search_interval_s())
        lookup.done.set()
        await trio.sleep(LOCATIONS_TTL_S)
        del self._lookups[owner, job]

    def _search_interval_s(self) -> float:
        return max(SEARCH_INTERVAL_S, len(self._book.peers) / SEARCHED_NODES_PER_S)


def _matching(query: NameQuery, tasks: Iterable[TaskAddresses]) -> list[TaskAddresses]:
    return [task for task in tasks if task.job == query.job and query.index in (None, task.index)]


def _restricted(task: TaskAddresses, pools: tuple[str, ...]) -> TaskAddresses:
    addresses = tuple(address for address in task.addresses if is_within(address, pools))
    return replace(task, addresses=addresses or task.addresses)
