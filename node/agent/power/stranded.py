"""Find the services that would stay down if their hosts were switched off."""

import trio

from node.peers.method import Method, msgpack
from node.peers.rpc import Peers
from scheduler import Scheduler

STRANDED = Method("power.stranded", msgpack(tuple[str, ...]), msgpack(list[str]))
TIMEOUT_S = 3.0


class StrandedServices:
    """Queries each host, because only its own agent has the full specifications of its tasks."""

    def __init__(self, machine: Scheduler, peers: Peers) -> None:
        self._machine = machine
        self._peers = peers
        peers.register(STRANDED, self._serve)

    async def on(self, hosts: list[str], leaving: tuple[str, ...]) -> list[str]:
        """Describe the services on `hosts` that fit on no other host, apart from those in `leaving`."""
        responses = await self._peers.call_each(filter(self._machine.has_host, hosts), STRANDED, leaving, TIMEOUT_S)
        unknown = [f"possibly those on {host}, which did not respond" for host in responses.silent]
        return [service for services in responses.values.values() for service in services] + unknown

    async def _serve(self, _sender: str, leaving: tuple[str, ...]) -> list[str]:
        stranded = self._machine.stranded_services(trio.current_time(), leaving)
        names = {(task.owner, (task.spec.service or task.spec).name) for task in stranded}
        return [f"{owner}'s {name} on {self._peers.name}" for owner, name in sorted(names)]
