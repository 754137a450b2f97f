"""Decide when the connections to another node's service instance are dead, and reset them.

They are dead once that node reports that the instance is gone, for example after a reboot. An unreachable node reports
nothing. Its instance then counts as gone once it does not respond to a probe.
"""

from collections.abc import Iterable
from math import inf

import trio

from node.base import logs
from node.network.conntrack import translated_connections
from node.network.services import tcp_resets
from node.network.services.loopback_ports import LoopbackPorts
from node.network.services.service_ports import Backend
from scheduler.model.service import Instance

PROBE_INTERVAL_S = 5.0
LAST_RESORT_GRACE_S = 30.0
"""The delay before an instance that is still routed is probed.

Its clients have no other instance to reconnect to, so their connections should survive a short outage.
"""

log = logs.get("services")


class DeadConnections:
    def __init__(self, loopback: LoopbackPorts, *, routed: bool) -> None:
        self._loopback = loopback
        self._routed = routed
        self._known: set[Backend] = set()
        self._gone: set[Backend] = set()
        self._doubtful: set[Backend] = set()
        self._last_resort: set[Backend] = set()
        self._unprobed: dict[Backend, float] = {}
        """The doubtful backends that may have connections, and the time at which each became doubtful."""
        self._wake = trio.Event()

    def update(
        self, known: Iterable[Instance], doubtful: Iterable[Instance] = (), last_resort: Iterable[Instance] = ()
    ) -> None:
        """Set the other nodes' instances.

        `doubtful` are those of unreachable nodes. `last_resort` are the doubtful ones that still get new connections.
        """
        known_backends = tcp_resets.remote_backends(known, routed=self._routed)
        doubtful_backends = tcp_resets.remote_backends(doubtful, routed=self._routed)
        self._gone = (self._gone | self._known) - known_backends
        self._known = known_backends
        new_backends = doubtful_backends - self._doubtful
        self._unprobed = {backend: since for backend, since in self._unprobed.items() if backend in doubtful_backends}
        self._unprobed |= dict.fromkeys(new_backends, trio.current_time())
        self._doubtful = doubtful_backends
        self._last_resort = tcp_resets.remote_backends(last_resort, routed=self._routed)
        if self._gone or new_backends:
            self._wake.set()

    async def run(self) -> None:
        """Reset dead connections until cancelled."""
        while True:
            with trio.move_on_after(PROBE_INTERVAL_S if self._unprobed else inf):
                await self._wake.wait()
            self._wake = trio.Event()
            gone, self._gone = self._gone, set()
            await self._reset(gone)
            async with trio.open_nursery() as nursery:
                for backend, since in sorted(self._unprobed.items()):
                    if backend not in self._last_resort or trio.current_time() >= since + LAST_RESORT_GRACE_S:
                        nursery.start_soon(self._probe, backend)

    async def _probe(self, backend: Backend) -> None:
        if not await self._has_connections(backend):
            if backend not in self._last_resort:
                self._unprobed.pop(backend, None)
        elif not await tcp_resets.responds(backend) and backend in self._unprobed:
            del self._unprobed[backend]
            await self._reset({backend})

    async def _has_connections(self, backend: Backend) -> bool:
        if self._loopback.connections_to({backend}):
            return True
        try:
            return bool(await trio.to_thread.run_sync(translated_connections, {backend}))
        except OSError as error:
            log.warning("cannot list the connections to a service instance", why=str(error))
            return False

    async def _reset(self, backends: set[Backend]) -> None:
        if not backends:
            return
        for connection in self._loopback.connections_to(backends):
            connection.cancel()
        try:
            await trio.to_thread.run_sync(tcp_resets.reset_connections, backends)
        except OSError as error:
            log.warning("cannot reset the connections to a service instance that no longer exists", why=str(error))
