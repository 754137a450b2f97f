"""Follow and raise the cluster version, and keep agents of unsupported releases out of the cluster.

A rise spreads by gossip, because each agent announces its active version. The cluster's store also records it, for
hosts that return alone and for backups, and holds the operator's hold.
"""

from collections.abc import Awaitable, Callable, Collection

import msgspec
import trio

from cluster import Status
from cluster.version import UNDECIDED, Blocker, Step, VersionView
from node.base import logs
from node.base.errors import NodeError
from node.peers.gossip import GossipService
from node.peers.method import DECIMAL, Method, flag
from node.peers.rpc import Peers
from node.store.store import Store
from node.store.tables import Kind, Table
from node.version import releases
from node.version.local import LocalVersion, UnsupportedVersion
from scheduler.model.cluster_version import CURRENT, PREVIOUS
from scheduler.model.events import ClusterVersionChanged
from scheduler.model.formatting import abbreviate_list

CONSENT_METHOD = Method("version.consent", DECIMAL, flag(b"yes"))
CONSENT_TIMEOUT_S = 5.0
FIRST_SYNC_TIMEOUT_S = 3.0
FIRST_SYNC_POLL_S = 0.01
UNDECIDED_POLL_S = 0.05
UPGRADE_POLL_S = 0.5
IDLE_POLL_S = 5.0
RETRY_S = 5.0
NAMES_MAX = 5

ACTIVE = Kind("version", int)
HOLD = Kind("version-hold", bool)
"""These are two objects, so that recording a rise cannot overwrite a concurrent hold."""
CLUSTER = "cluster"
"""The name of the only object of each kind."""

log = logs.get("version")


class VersionStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster version.

    - `active`: the version that decides which features can be used.
    - `supported`: the highest version that the responding node supports.
    - `held`: whether an operator has stopped the version from rising.
    - `blockers`: the hosts that keep the version from rising, each with `not_upgraded` or `unreachable`.
    - `excluded`: the agents that have tried to join with a release that the cluster does not support.
    """

    active: int
    supported: int
    held: bool
    blockers: dict[str, Blocker]
    excluded: tuple[str, ...]


class VersionMonitor:
    """The cluster version on one agent.

    `hosts` returns the hosts that are not retired, and `holder` the host that runs an agent. `protect_ledger` makes
    older releases refuse the ledger file. A failover agent (`is_host` false) only follows the version.
    """

    def __init__(
        self,
        local: LocalVersion,
        gossip: GossipService,
        peers: Peers,
        store: Store,
        hosts: Callable[[], Collection[str]],
        holder: Callable[[str], str],
        protect_ledger: Callable[[int], Awaitable[None]],
        *,
        is_host: bool,
    ) -> None:
        self._local = local
        self._version_at_start = local.number
        self._gossip = gossip
        self._peers = peers
        self._hosts = hosts
        self._protect_ledger = protect_ledger
        self._is_host = is_host
        self._recorded = Table(store, ACTIVE)
        self._hold = Table(store, HOLD)
        self._holder = holder
        self._has_joined = False
        self._logged: set[str] = set()
        peers.register(CONSENT_METHOD, self._on_consent)
        peers.is_excluded = lambda name: name in gossip.machine.excluded()

    def status(self) -> VersionStatus:
        view = self._view()
        active = self._local.active.number
        blockers = view.blockers() if active < CURRENT else {}
        excluded = tuple(sorted(self._gossip.machine.excluded()))
        return VersionStatus(active=active, supported=CURRENT, held=view.held, blockers=blockers, excluded=excluded)

    def is_upgrading(self) -> bool:
        """Return whether a reachable host supports a higher version, and no operator holds the current one."""
        active = self._local.active.number
        return not self._is_held() and any(agent.supported > active for agent in self._view().agents.values())

    async def set_held(self, held: bool) -> None:
        """Stop the version from rising, or let it rise again. See `Store.commit` for the errors."""
        await self._hold.update(CLUSTER, lambda _: held or None)
        self._local.hold_file.unlink(missing_ok=True)

    # --- Start-up

    async def check_cluster(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Raise UnsupportedVersion if the running agents are too old or too new. Start this once gossip runs.

        The task counts as started after the first check. It continues for a cluster that was unreachable at first.
        """
        if self._gossip.peer_responded:
            with trio.move_on_after(FIRST_SYNC_TIMEOUT_S):
                while not self._gossip.machine.has_synchronized:  # noqa: ASYNC110 (gossip has no event for this)
                    await trio.sleep(FIRST_SYNC_POLL_S)
        self._refuse_unsupported_cluster()
        if self._local.number >= PREVIOUS:
            await self._protect_ledger(self._local.number)  # The ledger may be a restored backup.
        task_status.started()
        while not self._has_joined:
            await trio.sleep(IDLE_POLL_S if self._local.number >= PREVIOUS else UPGRADE_POLL_S)
            self._refuse_unsupported_cluster()

    def _refuse_unsupported_cluster(self) -> None:
        self._log_exclusions()
        excluded = self._gossip.machine.excluded()
        others = [agent for name, agent in self._view().agents.items() if name != self._peers.name]
        if self._has_joined or any(agent.active >= PREVIOUS for agent in others):
            self._has_joined = True
            return
        for agent in excluded.values():
            if releases.is_newer(agent):
                raise UnsupportedVersion(releases.describe_newer_cluster(agent))
        if self._local.number >= PREVIOUS:
            return
        if excluded:
            raise UnsupportedVersion(releases.describe_older_cluster(abbreviate_list(sorted(excluded), NAMES_MAX)))
        if any(map(releases.is_mid_upgrade, others)):
            raise UnsupportedVersion(releases.describe_unfinished_upgrade())

    async def settle(self, *, is_founder: bool) -> None:
        """Adopt the version before the scheduler starts. `is_founder` means that no other cluster can exist."""
        self._refuse_unsupported_cluster()
        await self._follow(self._view(is_founder=is_founder and self._is_host).next_step())
        if UNDECIDED < self._local.number < PREVIOUS:
            await self._store(PREVIOUS)  # This release cannot write the formats of older versions.
        elif not self._local.is_stored:
            await self._store(self._local.number)

    # --- Running

    async def run(self, post: Callable[[ClusterVersionChanged], None]) -> None:
        """Keep the version up to date until cancelled, and post each rise to the scheduler."""
        while self._local.number < CURRENT:
            await trio.sleep(UNDECIDED_POLL_S if self._local.number == UNDECIDED else UPGRADE_POLL_S)
            self._log_exclusions()
            await self._update_store()
            await self._follow(await self._decide())
        post(ClusterVersionChanged(CURRENT))
        while True:
            self._log_exclusions()
            await self._update_store()
            await trio.sleep(IDLE_POLL_S)

    async def _update_store(self) -> None:
        """Move a hold from its file to the store, and record a rise there. One host does the latter."""
        try:
            if self._local.hold_file.exists():
                await self.set_held(True)
            recorded = self._recorded.get(CLUSTER) or UNDECIDED
            if self._local.number == CURRENT and recorded < CURRENT and self._is_first_host():
                await self._recorded.update(CLUSTER, lambda old: max(old or UNDECIDED, CURRENT), announce=False)
        except (OSError, NodeError) as error:
            log.info("cannot update the cluster version in the store; will retry", why=str(error))
            await trio.sleep(RETRY_S)

    def _is_first_host(self) -> bool:
        return self._peers.name == min(self._view().agents)

    async def _decide(self) -> Step:
        view = self._view()
        step = view.next_step()
        if step is not Step.PROPOSE:
            return step
        consents = await self._peers.call_each(view.agents, CONSENT_METHOD, CURRENT, CONSENT_TIMEOUT_S)
        if consents.silent or not all(consents.values.values()):
            return Step.WAIT
        current_view = self._view()
        if current_view.next_step() is Step.PROPOSE and current_view.agents.keys() == view.agents.keys():
            return Step.RISE
        return Step.WAIT

    async def _on_consent(self, _sender: str, version: int) -> bool:
        return self._is_host and version == CURRENT and not self._is_held()

    async def _follow(self, step: Step) -> None:
        if step in (Step.JOIN, Step.RISE):
            await self._store(CURRENT if step is Step.RISE else PREVIOUS)

    async def _store(self, number: int) -> None:
        """Make a version durable and then active. After a failure, the version stays as it is."""
        try:
            if number >= PREVIOUS:
                await self._protect_ledger(number)
            await trio.to_thread.run_sync(self._local.write, number)
        except (OSError, NodeError) as error:
            log.warning("cannot store the cluster version; will retry", version=number, why=str(error))
            await trio.sleep(RETRY_S if self._local.is_stored else 0)
            return
        if number == CURRENT > self._version_at_start > UNDECIDED:  # A new host has nothing to roll back to.
            log.info("the cluster version has risen; a rollback is no longer possible", version=number)
        self._local.activate(number)
        self._gossip.require_protocol(self._local.protocol_min)

    def _log_exclusions(self) -> None:
        excluded = set(self._gossip.machine.excluded())
        for name in sorted(excluded - self._logged):
            log.warning("excluded an agent whose release this cluster does not support; upgrade it", host=name)
        self._logged = excluded

    def _is_held(self) -> bool:
        return bool(self._hold.get(CLUSTER)) or self._local.hold_file.exists()

    def _view(self, *, is_founder: bool = False) -> VersionView:
        me, *others = self._gossip.members()
        reachable = [
            member for member in others if member.state <= Status.SUSPECT and self._holder(member.name) == member.name
        ]
        return VersionView(
            me=me.name,
            agents={member.name: releases.version_of(member) for member in (me, *reachable)},
            hosts=self._hosts(),
            held=self._is_held(),
            recorded=self._recorded.get(CLUSTER) or UNDECIDED,
            is_founder=is_founder,
        )
