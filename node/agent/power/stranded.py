"""Find the services that would stay down if their hosts were switched off."""

from __future__ import annotations

import trio

from node.base.errors import Busy, PeerError
from node.peers.method import Method, msgpack
from node.peers.rpc import Peers, call_all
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

        async def query(host: str) -> list[str]:
            try:
                return await self._peers.call(host, STRANDED, leaving, TIMEOUT_S)
            except (PeerError, Busy):
                return [f"possibly those on {host}, which did not respond"]

        responses = await call_all(list(filter(self._machine.has_host, hosts)), query)
        return [service for _, services in sorted(responses.items()) for service in services]

    async def _serve(self, _sender: str, leaving: tuple[str, ...]) -> list[str]:
        stranded = self._machine.stranded_services(trio.current_time(), leaving)
        tasks = [task for task in stranded if not task.spec.deploy.is_global]
        names = {(task.owner, (task.spec.service or task.spec).name) for task in tasks}
        return [f"{owner}'s {name} on {self._peers.name}" for owner, name in sorted(names)]
