"""Query the cluster for the work that the drain or the removal of a host endangers."""

from collections.abc import Sequence

import trio

from node.peers.fan_out import Targets
from node.peers.method import Method, msgpack
from node.peers.rpc import Peers
from scheduler import Scheduler

SINCE = 11
"""The cluster version that introduced these calls."""
STOPPED_METHOD = Method("host_work.stopped", msgpack(tuple[list[str], bool]), msgpack(list[str]))
WRITERS_METHOD = Method("host_work.writers", msgpack(str), msgpack(list[str]))
TIMEOUT_S = 3.0
LABELS_MAX = 20


def serve(machine: Scheduler, peers: Peers) -> None:
    """Respond to the queries of this module."""

    async def on_stopped(_sender: str, request: tuple[list[str], bool]) -> list[str]:
        hosts, moves_volumes = request
        return machine.stopped_by_drain(trio.current_time(), hosts, moves_volumes=moves_volumes)[:LABELS_MAX]

    async def on_writers(_sender: str, host: str) -> list[str]:
        return machine.writers_on(host)[:LABELS_MAX]

    peers.register(STOPPED_METHOD, on_stopped)
    peers.register(WRITERS_METHOD, on_writers)


async def stopped_services(peers: Peers, hosts: Sequence[str], *, moves_volumes: bool) -> list[str]:
    """Describe the services that a drain of these running hosts leaves without an instance."""
    responses = await peers.call_each(hosts, STOPPED_METHOD, (list(hosts), moves_volumes), TIMEOUT_S)
    labels = dict.fromkeys(label for labels in responses.values.values() for label in labels)
    return [*labels, *(f"possibly those on {host}, which did not respond" for host in responses.silent)]


async def writers_on(peers: Peers, homes: Targets, host: str) -> list[str]:
    """Describe the sole writers that `homes` have placed on a host."""
    responses = await peers.call_each(homes, WRITERS_METHOD, host, TIMEOUT_S)
    labels = [label for labels in responses.values.values() for label in labels]
    return [*labels, *(f"possibly the jobs of {home}, which did not respond" for home in responses.silent)]
