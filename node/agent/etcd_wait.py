"""Wait for the managed etcd when the agent starts, and report what the agent is waiting for.

The agent needs its ledger before it can join the cluster under its name, because a failover node may be using that
name. Until etcd has a quorum, the agent therefore only queries its peers' gossip state for a newer ledger location. It
also supervises the local member, and responds to API requests with the reason for the wait.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

import trio

from cluster.replication.model import describe_fault
from cluster.replication.planner import quorum
from node.api.framework.auth import Authenticator
from node.api.framework.server import ListenConfig, serve
from node.base import logs
from node.base.errors import NodeError, Starting
from node.driver.home_registry import HomeRegistry
from node.ledger.etcd.client import EtcdError
from node.ledger.managed_etcd import member_calls
from node.ledger.managed_etcd.ha_status import KEY, decode_status
from node.ledger.managed_etcd.local_member import LocalMember
from node.peers.gossip import GossipService

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Receive, Scope, Send

QUIET_S = 4.0
"""How long the agent waits before it reports anything. An election after a restart usually takes less time."""
POLL_S = 0.5
ROUND_S = 2.0
REPORT_S = 30.0

log = logs.get("agent")


@dataclass
class EtcdWait:
    """The wait of one agent start."""

    local: LocalMember
    gossip: GossipService
    """Used only for queries. It does not run."""
    homes: HomeRegistry
    authenticator: Authenticator
    notify: Callable[[str], None]
    """Sends a state line to the service manager."""
    reason: str = "etcd has no quorum."

    async def run(self, listening: ListenConfig) -> None:
        """Return once etcd has a quorum, or the ledgers no longer belong in etcd."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_peers)
            nursery.start_soon(self._supervise_and_report, nursery, listening)
            while self.local.place.now.etcd and not await self._has_quorum():  # noqa: ASYNC110
                await trio.sleep(POLL_S)
            nursery.cancel_scope.cancel()
        self.notify("STATUS=")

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
            if status := decode_status((await self.gossip.query_name(name)).state.get(KEY)):
                await locator.adopt(status.place)
            await trio.sleep(POLL_S)

    async def _supervise_and_report(self, nursery: trio.Nursery, listening: ListenConfig) -> None:
        await trio.sleep(QUIET_S)
        await nursery.start(serve, self._load, _ignore_calls, listening)
        reported_s = -REPORT_S
        while True:
            reason = await self._describe()
            if reason != self.reason or trio.current_time() > reported_s + REPORT_S:
                self.reason, reported_s = reason, trio.current_time()
                log.warning("waiting for etcd", why=reason)
            self.notify(f"STATUS=Waiting: {reason}\nEXTEND_TIMEOUT_USEC={int(4 * REPORT_S * 1e6)}")
            try:
                with self.local.exclusive(wait=False):
                    await self.local.supervise({})
            except BlockingIOError:
                log.info("another process is recovering the local etcd member")
            except (OSError, NodeError) as error:
                log.warning("cannot run the local etcd member", why=str(error))
            await trio.sleep(ROUND_S)

    async def _describe(self) -> str:
        urls, fault = self.local.place.urls, self.local.supervisor.fault
        down = await member_calls.unreachable(urls)
        parts = [f"etcd has no quorum, which needs {quorum(len(urls))} of the members {', '.join(urls)}."]
        parts += [f"Unreachable: {', '.join(down)}."] if down else []
        parts += [f"This host {describe_fault(fault)}."] if fault else []
        parts.append(
            "If the missing hosts are permanently gone, run `fofoca cluster recover --here CONFIG` on a member."
        )
        return " ".join(parts)

    async def _load(self) -> ASGIApp:
        return self._respond

    async def _respond(self, scope: Scope, receive: Receive, send: Send) -> None:
        from node.api.framework import problems  # imports Starlette, which a normal start does not need

        headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in scope["headers"]}
        try:
            self.authenticator.principal(headers, scope["state"])
            text = f"Node {self.gossip.settings.name} is waiting for its ledger: {self.reason}"
        except NodeError:  # The token may be one that only a running agent can verify.
            text = "This node is starting."
        await problems.from_error(Starting(text))(scope, receive, send)


async def _ignore_calls(*_: object) -> None:
    """Close a connection from another node, which then treats this node as unreachable."""
