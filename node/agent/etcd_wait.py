"""Wait for the managed etcd when the agent starts, and report what the agent is waiting for.

Until etcd has a quorum, the agent supervises the local member, queries its peers for a newer ledger location, and
responds to API requests with the reason for the wait. If the wait lasts, it also joins gossip (see
node/agent/waiting_gossip.py) and accepts the command that recovers etcd.
"""

import itertools
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field

import msgspec
import trio
lazy from starlette.responses import Response
lazy from starlette.types import ASGIApp, Receive, Scope, Send

from cluster.replication.model import describe_fault
from cluster.replication.planner import quorum
from node.agent.waiting_gossip import WaitingGossip, WaitingServices
from node.api.framework.auth import Authenticator
from node.api.framework.rpc import serve_calls
from node.api.framework.server import ListenConfig, serve
from node.base import logs
from node.base.errors import NodeError, NotPermitted, Starting
from node.base.http.streams import BufferedStream
from node.driver.home_registry import HomeRegistry
from node.ledger.etcd.client import EtcdError
from node.ledger.managed_etcd import member_calls, space
from node.ledger.managed_etcd.ha_status import KEY, decode_status
from node.ledger.managed_etcd.local_member import LocalMember
from node.peers.gossip import GossipService
lazy from node.api.cluster.high_availability import cluster_document
lazy from node.api.framework import problems

QUIET_S = 4.0
"""How long the agent waits before it reports anything. An election after a restart usually takes less time."""
POLL_S = 0.5
ROUND_S = 2.0
REPORT_S = 30.0
RECOVERY_REQUEST = ("POST", "/v1/cluster/recovery")

log = logs.get("agent")


@dataclass
class EtcdWait:
    local: LocalMember
    gossip: GossipService
    """Used only for queries. It does not run."""
    homes: HomeRegistry
    authenticator: Authenticator
    notify: Callable[[str], None]
    """Sends a state line to the service manager."""
    membership: WaitingGossip
    reason: str = "etcd has no quorum."
    _recovering: trio.Lock = field(default_factory=trio.Lock)

    async def run(self, listening: ListenConfig) -> None:
        """Return once etcd has a quorum, or the ledgers no longer belong in etcd."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_peers)
            nursery.start_soon(self._supervise_and_report, nursery, listening)
            while self.local.place.now.etcd and not await self._has_quorum():  # noqa: ASYNC110
                await trio.sleep(POLL_S)
            await self._finish_recovery()
            if self.local.place.now.etcd and self.local.process.membership() is not None:
                await space.reclaim_if_full(self.local.place)
            nursery.cancel_scope.cancel()
        self.notify("STATUS=")

    async def _finish_recovery(self) -> None:
        """Wait for a recovery that is in progress. It restores the quorum before its last step."""
        if self.membership.services is not None:
            async with self._recovering, self.local.rounds:
                await trio.sleep(POLL_S)  # The response is still on its way.

    async def _has_quorum(self) -> bool:
        """Query all members concurrently, because each one without a quorum takes a timeout to fail."""
        locator = self.local.place

        async def query(url: str) -> None:
            etcd = locator.member_client(url)
            try:
                with suppress(EtcdError):
                    await member_calls.require_quorum(etcd)
                    nursery.cancel_scope.cancel()
            finally:
                with trio.CancelScope(shield=True):
                    await etcd.close()

        async with trio.open_nursery() as nursery:
            for url in locator.urls.values():
                nursery.start_soon(query, url)
        return nursery.cancel_scope.cancel_called

    async def _follow_peers(self) -> None:
        """Adopt the location that peers store under any known name. They may have forgotten some of the names."""
        locator = self.local.place
        await trio.sleep(POLL_S)
        for name in itertools.cycle(dict.fromkeys([*locator.urls, self.gossip.settings.name, *self.homes.names()])):
            locator.reload()
            peer_view = await self.gossip.query_name(name)
            status = decode_status(peer_view.state.get(KEY))
            if status:
                await locator.adopt(status.place)
            await trio.sleep(POLL_S)

    async def _supervise_and_report(self, nursery: trio.Nursery, listening: ListenConfig) -> None:
        await trio.sleep(QUIET_S)
        await nursery.start(serve, self._load, self._serve_calls, listening)
        nursery.start_soon(self.membership.run)
        reported_s = -REPORT_S
        while True:
            reason = await self._describe()
            if reason != self.reason or trio.current_time() > reported_s + REPORT_S:
                self.reason = reason
                reported_s = trio.current_time()
                log.warning("waiting for etcd", why=reason)
            self.notify(f"STATUS=Waiting: {reason}\nEXTEND_TIMEOUT_USEC={int(4 * REPORT_S * 1e6)}")
            try:
                if self.membership.services is None:  # Otherwise its high availability service supervises the member.
                    await self.local.supervise({})
            except (OSError, NodeError) as error:
                log.warning("cannot run the local etcd member", why=str(error))
            await trio.sleep(ROUND_S)

    async def _describe(self) -> str:
        urls = self.local.place.urls
        fault = self.local.supervisor.fault
        unreachable_members = await member_calls.unreachable(urls)
        parts = [f"etcd has no quorum, which needs {quorum(len(urls))} of the members {', '.join(urls)}."]
        if unreachable_members:
            parts.append(f"Unreachable: {', '.join(unreachable_members)}.")
        if fault:
            parts.append(f"This host {describe_fault(fault)}.")
        waiting = self.membership.other_waiting_nodes()
        if waiting:
            parts.append(f"Also waiting: {', '.join(waiting)}.")
        command = "`fofoca cluster recover`"
        if not self.membership.services:
            command = "`fofoca cluster recover --here CONFIG` on a member"
        parts.append(f"If the missing hosts are permanently gone, run {command}.")
        return " ".join(parts)

    async def _load(self) -> ASGIApp:
        return self._respond

    async def _respond(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in scope["headers"]}
        services = self.membership.services
        try:
            authenticator = services.authenticator if services else self.authenticator
            principal = authenticator.principal(headers, scope["state"])
        except NodeError:  # The token may be one that only a running agent can verify.
            await problems.from_error(Starting("This node is starting."))(scope, receive, send)
            return
        try:
            if services is None or (scope["method"], scope["path"]) != RECOVERY_REQUEST:
                raise Starting(f"Node {self.gossip.settings.name} is waiting for its ledger: {self.reason}")
            if not principal.admin:
                raise NotPermitted("Only administrators can recover the cluster from a loss of quorum.")
            response = await self._recover(services)
        except (NodeError, OSError) as error:
            response = problems.from_error(error)
        await response(scope, receive, send)

    async def _recover(self, services: WaitingServices) -> Response:
        async with self._recovering:
            await services.protection.recover()
            document = cluster_document(self.gossip.settings.label, services.protection)
        # Waiting nodes cannot report where their ledgers are, which would count as a migration.
        document = msgspec.structs.replace(document, unprotected=(), moving=())
        return Response(msgspec.json.encode(document), media_type="application/json")

    async def _serve_calls(self, stream: BufferedStream, idle: Callable[[], AbstractContextManager[object]]) -> None:
        """Serve another node's calls, or close the connection, so that the caller treats this node as unreachable."""
        if self.membership.services is not None:
            await serve_calls(self.membership.services, stream, idle)
