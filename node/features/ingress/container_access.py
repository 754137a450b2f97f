"""Let a node's containers connect to the ingress, and its Caddy to the containers."""

import trio

from node.base import logs
from node.features.ingress.caddy_process import CaddyProcess
from node.features.ingress.directory import IngressDirectory
from node.network.bridges import NetworkError
from node.network.container_network import ContainerNetwork
from node.network.rules import IngressAccess

RETRY_S = 5.0

log = logs.get("ingress")


class ContainerAccess:
    """Opens the ports 80 and 443 of the nodes whose Caddy runs. Elsewhere, they may belong to a host's own server."""

    def __init__(self, node: str, directory: IngressDirectory, network: ContainerNetwork, caddy: CaddyProcess) -> None:
        self._caddy = caddy
        self._node = node
        self._directory = directory
        self._network = network
        self._changed = trio.Event()
        # The lambdas look the event up each time, because `run` replaces it.
        directory.stored_settings.subscribe(lambda _: self._changed.set())
        directory.reports.subscribe(lambda _: self._changed.set())

    async def run(self) -> None:
        while True:
            self._changed = trio.Event()
            reports = self._directory.current_reports()
            addresses = frozenset(report.address for report in reports.values())
            try:
                # On other nodes, the account may run the host's own Caddy, which any local user can reconfigure.
                is_selected = self._node in self._directory.settings.nodes
                uid = await trio.to_thread.run_sync(self._caddy.uid) if is_selected else None
                access = IngressAccess(addresses, self._node in reports, uid)
                await trio.to_thread.run_sync(self._network.firewall.update_ingress, access)
            except (NetworkError, OSError) as error:
                log.error("cannot update the access of containers to the ingress", why=str(error))
                await trio.sleep(RETRY_S)
            else:
                await self._changed.wait()
