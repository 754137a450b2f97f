"""Query the cluster for the work that the drain or the removal of a host endangers."""

from collections.abc import Sequence

import trio

from node.peers.fan_out import Targets
from node.peers.method import Method, msgpack
from node.peers.rpc import Peers
from scheduler import Scheduler
from scheduler.queries.host_work import DrainedServices

SINCE = 11
"""The cluster version that introduced these calls."""
STOPPED_METHOD = Method("host_work.stopped", msgpack(tuple[list[str], bool]), msgpack(DrainedServices))
WRITERS_METHOD = Method("host_work.writers", msgpack(str), msgpack(list[str]))
TIMEOUT_S = 3.0
LABELS_MAX = 20


def serve(machine: Scheduler, peers: Peers) -> None:
    """Respond to the queries of this module."""

    async def on_stopped(_sender: str, request: tuple[list[str], bool]) -> DrainedServices:
        hosts, moves_volumes = request
        stopped, reduced = machine.stopped_by_drain(trio.current_time(), hosts, moves_volumes=moves_volumes)
        return DrainedServices(stopped[:LABELS_MAX], reduced[:LABELS_MAX])

    async def on_writers(_sender: str, host: str) -> list[str]:
        return machine.writers_on(host)[:LABELS_MAX]

    peers.register(STOPPED_METHOD, on_stopped)
    peers.register(WRITERS_METHOD, on_writers)


async def stopped_services(peers: Peers, hosts: Sequence[str], *, moves_volumes: bool) -> DrainedServices:
    """Describe the services whose instances cannot all move in a drain of these running hosts."""
    responses = await peers.call_each(hosts, STOPPED_METHOD, (list(hosts), moves_volumes), TIMEOUT_S)
    stopped = dict.fromkeys(label for services in responses.values.values() for label in services.stopped)
    reduced = {label for services in responses.values.values() for label in services.reduced}.difference(stopped)
    unknown = (f"possibly those on {host}, which did not respond" for host in responses.silent)
    return DrainedServices([*stopped, *unknown], sorted(reduced))


async def writers_on(peers: Peers, homes: Targets, host: str) -> list[str]:
    """Describe the sole writers that `homes` have placed on a host."""
    responses = await peers.call_each(homes, WRITERS_METHOD, host, TIMEOUT_S)
    labels = [label for labels in responses.values.values() for label in labels]
    return [*labels, *(f"possibly the jobs of {home}, which did not respond" for home in responses.silent)]
