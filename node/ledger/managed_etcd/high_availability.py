"""High availability: the cluster's hosts run an etcd that stores all ledgers, so jobs survive the loss of their home
node.

This module supervises the local etcd member, publishes the node's status, and handles the commands that create, recover
and dissolve the etcd. Each node adopts the newest gossiped ledger location (see `ledger_location.py`). The node that
hosts the etcd leader manages the membership (see `membership_manager.py`).
"""

import secrets
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, suppress

import trio

from cluster import StateChanged
from cluster.hosts import Host
from cluster.replication.founding import START_TIMEOUT_S, Founding, Phase, Refusal, Undecided, choose_survivor
from cluster.replication.model import EXTERNAL_ETCD, EtcdMembership, HaNodeStatus, describe_fault, newest_location
from cluster.replication.planner import MEMBERS, MEMBERS_LARGE
from cluster.replication.supervisor import State
from node.base import logs
from node.base.errors import Conflict, InvalidValue, NodeError, PeerError
from node.ledger.managed_etcd import etcd_program, member_calls
from node.ledger.managed_etcd.ha_status import KEY, HaStatusTable, ProtectionStatus
from node.ledger.managed_etcd.ledger_location import POLL_S
from node.ledger.managed_etcd.local_member import LocalMember
from node.ledger.managed_etcd.membership_manager import MembershipManager
from node.ledger.managed_etcd.space import SPACE_WARNING
from node.peers.events.log import EventSink
from node.peers.gossip import DISKLESS_KEY, GossipService
from node.peers.method import NOTHING, TEXT, Method, msgpack
from node.peers.rpc import Peers
from scheduler.model.notice import Notice, NoticeKind

START_METHOD = Method("etcd.begin", msgpack(EtcdMembership), NOTHING)
REMOVE_METHOD = Method("etcd.end", TEXT, NOTHING)
RECOVER_METHOD = Method("etcd.recover", NOTHING, NOTHING, is_change=True)
CALL_TIMEOUT_S = 20.0
RECONCILE_INTERVAL_S = 5.0
IDLE_INTERVAL_S = 30.0
"""The reconciliation interval while there is no etcd to manage."""
CHANGING_INTERVAL_S = 1.5
"""The interval while the local member is starting or the membership is changing."""
RESTARTS_APART_S = 5.0
FAILURE_DETECTION_S = 25.0
"""How long a recovery waits for gossip to notice that the hosts of unresponsive members have failed."""
DISKLESS = "has no permanent disk (see node.diskless in the configuration)"
SLEEPY = "is about to sleep"

log = logs.get("protection")


class HighAvailability:
    """The high availability service of one node. Keep `run` running alongside gossip."""

    def __init__(
        self,
        local: LocalMember,
        gossip: GossipService,
        peers: Peers,
        emit: EventSink,
        removed: Mapping[str, Host] | None = None,
        unfit_for_storage: Callable[[], Collection[str]] = tuple,
        asleep: Collection[str] = (),
        is_leaving: Callable[[str], bool] = lambda _name: False,
        rebooting: Callable[[], Collection[str]] = tuple,
    ) -> None:
        self._is_leaving = is_leaving
        self._rebooting = rebooting
        self.host_costs: Callable[[], Mapping[str, int]] = dict
        """Returns the cost of keeping each host awake. The agent sets it once the scheduler runs."""
        self._unfit_for_storage = unfit_for_storage
        self._me = peers.name
        self._local = local
        self._process = local.process
        self._peers = peers
        self._gossip = gossip
        self.place = local.place
        self.statuses = HaStatusTable(gossip, removed, asleep)
        self._emit = emit
        self._manager = MembershipManager(
            local.place, self.statuses, self._start_member_on, emit, local.replace_after_s
        )
        self._round_due = trio.Event()
        self._rotating = trio.Lock()
        self._status_changed = trio.Event()
        self._changed_statuses: set[str] = set()
        self._command_lock = trio.Lock()
        self._last_error = ""
        peers.register(START_METHOD, self._on_start_member)
        peers.register(REMOVE_METHOD, self._on_remove_member)
        peers.register(RECOVER_METHOD, self._on_recover)

    async def run(self) -> None:
        """Supervise the local member and follow the ledger location until cancelled."""
        self._gossip.subscribe(lambda _: None, self._on_state)
        self._changed_statuses.update(self.statuses.all())
        async with AsyncExitStack() as cleanup, trio.open_nursery() as nursery:
            cleanup.push_async_callback(self.place.close_idle_clients)
            nursery.start_soon(self._follow_location)
            nursery.start_soon(self._follow_own_location)
            while True:
                self._round_due = trio.Event()
                changed = False
                try:
                    changed = await self._run_round()
                    self._last_error = ""
                except (NodeError, OSError) as error:
                    if str(error) != self._last_error:
                        log.warning("cannot manage the local etcd member", why=str(error))
                    self._last_error = str(error)
                with trio.move_on_after(self._interval_s(changed=changed)):
                    await self._round_due.wait()

    def _interval_s(self, *, changed: bool) -> float:
        state = self._local.supervisor.state
        if changed or state is State.STARTING:
            return CHANGING_INTERVAL_S
        if self.place.now.etcd or state is not State.NONE:
            return RECONCILE_INTERVAL_S
        return IDLE_INTERVAL_S

    async def _follow_own_location(self) -> None:
        """Start a round after every change of the location, including one that happens during a round."""
        while True:
            await self.place.wait_for_change()
            self._round_due.set()

    def _on_state(self, change: StateChanged) -> None:
        if change.key == KEY:
            self._changed_statuses.add(change.name)
            self._status_changed.set()
            status = self.statuses.of(self._me)
            if status is not None and not status.ineligible_reason and self._storage_problem():
                self._round_due.set()  # The first host with a disk has joined.

    def _storage_problem(self) -> str:
        is_diskless = DISKLESS_KEY in self._gossip.state_of(self._me)
        if is_diskless and self._me in self._unfit_for_storage():
            return DISKLESS
        return SLEEPY if self._is_leaving(self._me) else ""

    async def _follow_location(self) -> None:
        """Adopt the newest ledger location that any node gossips, until cancelled."""
        while True:
            self._status_changed = trio.Event()
            names, self._changed_statuses = self._changed_statuses, set()
            try:
                await self.place.adopt(newest_location(map(self.statuses.of, names)))
            except OSError as error:
                log.error("cannot save the ledger location", why=str(error))
                self._changed_statuses |= names
                await trio.sleep(RECONCILE_INTERVAL_S)
            else:
                await self._status_changed.wait()

    def status(self) -> ProtectionStatus:
        """Return the cluster's high availability status as seen from this node."""
        return self.statuses.status(self.place.now)

    # --- The local member

    async def _run_round(self) -> bool:
        """Supervise the local member, and reconcile the membership if it leads. Return whether that changed."""
        # Read this first, so that a finished migration is never published with a probe from before etcd was serving.
        stored_in = self.place.stored_in
        try:
            is_member = self._process.membership() is not None
            leader = await self._local.supervise(self.statuses.hosts() if is_member else {})
        finally:
            await self._publish_status(stored_in)
        if leader is None:
            return False
        async with self.place.reused_client(self._process.client_url) as etcd:
            return await self._manager.reconcile(etcd, leader, self._rebooting(), self.host_costs())

    async def _publish_status(self, stored_in: str | None) -> None:
        """Publish this node's status if it has changed, and record an event if the member has become broken."""
        local = self._local
        locator = self.place
        reason, version = await trio.to_thread.run_sync(
            lambda: (local.ineligible_reason(), etcd_program.installed_version())
        )
        base = HaNodeStatus(
            place=locator.now,
            record=EXTERNAL_ETCD if local.has_external_etcd else stored_in,
            port=local.port,
            rack=local.rack,
            ineligible_reason=self._storage_problem() or reason,
            etcd_version=version,
            lacks_space=local.lacks_space,
        )
        status = local.supervisor.status(base, self._process.membership())
        former = self.statuses.of(self._me)
        if status != former:
            self.statuses.publish(status)
        if status.lacks_space and not (former and former.lacks_space):
            log.warning(SPACE_WARNING)
            self._emit([Notice(NoticeKind.ETCD_BROKEN, SPACE_WARNING, node=self._me)])
        if status.fault and (former is None or former.fault != status.fault):
            text = f"{describe_fault(status.fault)}: see etcd/log in its data directory"
            self._emit([Notice(NoticeKind.ETCD_BROKEN, text, node=self._me)])

    async def rotate_certificates(self) -> None:
        """Update the certificates after a key change.

        Members read their trusted authorities only at startup, so they restart, one after another. The next change
        waits for the last restart. Otherwise, removing the old key would yield a certificate that members still refuse.
        """
        async with self._rotating:
            has_changed = await self._update_certificates()
            # A change of the members also writes the certificates, and may have done so first.
            if not (has_changed or await trio.to_thread.run_sync(self._process.is_outdated)):
                return
            self.place.refresh()
            members = [name for name, _ in self.place.now.members]
            began = trio.current_time()
            if self._process.membership() is not None:
                turn = members.index(self._me) if self._me in members else 0  # A learner is no part of the quorum.
                await trio.sleep(turn * RESTARTS_APART_S)
                try:
                    await trio.to_thread.run_sync(self._process.restart)
                except (OSError, NodeError) as error:  # The supervisor starts a stopped member.
                    log.warning("cannot restart the local etcd member", why=str(error))
            await trio.sleep_until(began + len(members) * RESTARTS_APART_S)

    async def _update_certificates(self) -> bool:
        """Write the certificates, retrying until that succeeds. Return whether they changed."""
        while True:
            try:
                return await trio.to_thread.run_sync(self._local.update_certificates)
            except (OSError, NodeError) as error:
                log.warning("cannot write the etcd certificates; retrying", why=str(error))
            await trio.sleep(RECONCILE_INTERVAL_S)

    # --- Commands between hosts

    async def _start_member_on(self, host: str, membership: EtcdMembership) -> None:
        await self._peers.call(host, START_METHOD, membership, CALL_TIMEOUT_S)

    async def _on_start_member(self, sender: str, membership: EtcdMembership) -> None:
        """Handle a request to start an etcd member on this host."""
        reason = self._storage_problem() or await trio.to_thread.run_sync(self._local.ineligible_reason)
        if reason:
            raise Conflict(f"Node {self._me} {reason}.")
        current_membership = self._process.membership()
        if (
            current_membership
            and current_membership.etcd != membership.etcd
            and not self._local.supervisor.may_replace(current_membership, self.place.now)
        ):
            raise Conflict(
                f"Node {self._me} is already a member of another etcd, or one is being created. Try again later."
            )
        try:
            async with self._local.rounds:
                await trio.to_thread.run_sync(self._local.update_certificates)
                await trio.to_thread.run_sync(self._process.join, membership)
        except (OSError, NodeError) as error:
            raise Conflict(f"Cannot start etcd on {self._me}: {error}") from None
        self._round_due.set()

    async def _on_remove_member(self, sender: str, etcd: str) -> None:
        """Remove the local member of an etcd whose creation failed."""
        membership = self._process.membership()
        if membership is not None and membership.etcd == etcd and etcd != self.place.now.etcd:
            await trio.to_thread.run_sync(self._process.remove)

    async def _on_recover(self, sender: str, _request: None) -> None:
        """Recover etcd from the local member after the quorum is permanently lost."""
        try:
            await self._local.force_new_cluster()
        except (OSError, NodeError) as error:
            raise Conflict(f"Cannot recover etcd on {self._me}: {error}") from None

    # --- Operator commands

    async def protect(self, requested: Sequence[str] = ()) -> None:
        """Create the etcd and migrate all ledgers to it, or change its members if it exists.

        Raises InvalidValue if `requested` is invalid, and Conflict if the cluster's state does not allow the change.
        """
        async with self._command_lock:
            self._check_requested(requested)
            current = self.place.now
            if current.etcd:
                await self.place.adopt(
                    current.successor(current.etcd, dict(current.members), requested, unix_s=time.time())
                )
            else:
                await self._create_etcd(requested)

    async def release(self) -> None:
        """Migrate all ledgers back to their own hosts. Raises Conflict if a host is unreachable."""
        async with self._command_lock:
            unreachable = self.statuses.unreachable() if self.place.now.etcd else []
            if unreachable:
                raise Conflict(
                    "Cannot move the ledgers back to their hosts, because these nodes are unreachable: "
                    f"{', '.join(unreachable)}. Start or wake them, or remove them with `fofoca node rm` and let "
                    "their jobs finish."
                )
            await self.place.adopt(self.place.now.successor("", dict(self.place.now.members), unix_s=time.time()))

    async def recover(self) -> None:
        """Recover from a permanent loss of the quorum, using the most up-to-date surviving member.

        May raise Conflict.
        """
        async with self._command_lock:
            survivor, _ = await self.plan_recovery()
            current = self.place.now
            urls = self._member_urls()
            try:
                await self._peers.call(survivor, RECOVER_METHOD, None, START_TIMEOUT_S)
            except PeerError as error:
                raise Conflict(str(error)) from None
            await self.place.adopt(
                current.successor(current.etcd, {survivor: urls[survivor]}, current.asked, unix_s=time.time())
            )
            with trio.move_on_after(CALL_TIMEOUT_S):  # The response must not report the status before the recovery.
                while not any(member.well for member in self.status().members):  # noqa: ASYNC110
                    await trio.sleep(POLL_S)

    async def plan_recovery(self) -> tuple[str, list[str]]:
        """Return the member with which a recovery would continue, and the others that do not respond.

        May raise Conflict.
        """
        deadline_s = trio.current_time() + FAILURE_DETECTION_S
        while True:
            urls = self._member_urls()
            probes = await member_calls.probe_all(self.place, urls)
            try:
                survivor = choose_survivor(self.place.now, probes, self.statuses.hosts())
            except Refusal as error:
                if not isinstance(error, Undecided) or trio.current_time() > deadline_s:
                    raise Conflict(str(error)) from None
                await trio.sleep(POLL_S)
            else:
                return survivor, [name for name in urls if name != survivor and name not in probes]

    def _member_urls(self) -> dict[str, str]:
        hosts = self.statuses.hosts()
        urls = dict(self.place.now.members)
        for name in urls:
            if name in hosts and hosts[name].alive:
                urls[name] = hosts[name].client_url
        return urls

    def _check_requested(self, requested: Sequence[str]) -> None:
        hosts = self.statuses.hosts()
        if requested and not MEMBERS <= len(requested) <= MEMBERS_LARGE:
            raise InvalidValue(
                "hosts", " ".join(requested), f"Name {MEMBERS} to {MEMBERS_LARGE} hosts, or none to let Fofoca choose."
            )
        for name in requested:
            if name not in hosts:
                raise InvalidValue("hosts", name, "No node has this name. Run `fofoca node ls` to list the nodes.")
            if reason := hosts[name].ineligible_reason:
                raise Conflict(f"Node {name} {reason}.")

    async def _create_etcd(self, requested: Sequence[str]) -> None:
        """Start a new etcd on several hosts, and publish its location once it is serving."""
        try:
            founding = Founding(self.place.now, self.statuses.hosts(), requested, secrets.token_hex(6), time.time())
        except Refusal as error:
            raise Conflict(str(error)) from None
        await trio.to_thread.run_sync(self._local.update_certificates)
        try:
            await self._start_founders(founding)
            await self.place.adopt(founding.location)
        except BaseException:
            with trio.move_on_after(CALL_TIMEOUT_S, shield=True):
                for name in founding.founders:
                    await self._remove_member_on(name, founding.location.etcd)
            raise
        log.info("migrating the ledgers to a new etcd cluster", members=" ".join(founding.founders))

    async def _start_founders(self, founding: Founding) -> None:
        try:
            for name in founding.founders:
                await self._start_member_on(name, founding.membership)
        except PeerError as error:
            founding.on_failure(str(error))
        else:
            founding.on_started(trio.current_time())
        while founding.phase is Phase.WAITING:
            await trio.sleep(POLL_S)
            probes = await member_calls.probe_all(self.place, dict(founding.location.members))
            founding.on_probes(trio.current_time(), probes, self.statuses.hosts())
        if founding.phase is Phase.ABORTED:
            raise Conflict(founding.error)

    async def _remove_member_on(self, host: str, etcd: str) -> None:
        with suppress(PeerError):
            await self._peers.call(host, REMOVE_METHOD, etcd, CALL_TIMEOUT_S)
