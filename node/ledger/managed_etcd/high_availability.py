"""High availability: the cluster's hosts run an etcd that stores all ledgers, so jobs survive the loss of their home
node.

This module supervises the local etcd member, publishes the node's status, and handles the commands that create, recover
and dissolve the etcd. Each node adopts the newest gossiped ledger location (see `ledger_location.py`). The node that
hosts the etcd leader manages the membership (see `membership_manager.py`).
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgspec
import trio

from node.base import logs
from node.base.config.addresses import join_address
from node.base.errors import Conflict, InvalidValue, NodeError, PeerError
from node.ledger.managed_etcd.etcd_process import EtcdMembership
from node.ledger.managed_etcd.ha_status import EXTERNAL_ETCD, KEY, HaNodeStatus, HaStatusTable, ProtectionStatus
from node.ledger.managed_etcd.ledger_location import LedgerLocation
from node.ledger.managed_etcd.local_member import LocalMember
from node.ledger.managed_etcd.member_planner import MEMBERS, MEMBERS_LARGE, choose_members, failure_tolerance
from node.ledger.managed_etcd.membership_manager import DurationTracker, MembershipManager
from node.peers.gossip import GossipService
from node.peers.rpc import Peers

OLDER_VERSION = "runs an older version of Fofoca"
START_METHOD, REMOVE_METHOD, RECOVER_METHOD = "etcd.begin", "etcd.end", "etcd.recover"
CALL_TIMEOUT_S = 20.0
START_TIMEOUT_S = 60.0
RECONCILE_INTERVAL_S = 5.0
IDLE_INTERVAL_S = 30.0
"""The reconciliation interval while there is no etcd to manage."""
SILENT_MAX_S = 60.0
UNUSED_S = 15.0
RESTARTS_APART_S = 5.0

log = logs.get("protection")
_decode = msgspec.msgpack.Decoder(EtcdMembership).decode


def start_failure(hosts: Sequence[str], error: BaseException) -> str:
    """Return the message for an etcd cluster that did not start. A timeout has no text of its own."""
    reason = str(error) or f"no response within {START_TIMEOUT_S:g} s; see etcd/log in the data directory of each host"
    return f"etcd does not start on {', '.join(hosts)}: {reason}"


class HighAvailability:
    """The high availability service of one node. Keep `run` running alongside gossip."""

    def __init__(self, local: LocalMember, gossip: GossipService, peers: Peers) -> None:
        self._me = peers.name
        self._local = local
        self._process = local.process
        self._peers = peers
        self._gossip = gossip
        self.place = local.place
        self.statuses = HaStatusTable(gossip)
        self._manager = MembershipManager(
            local.place, self.statuses, self._start_member_on, self._peer_url, local.replace_after_s
        )
        self._unresponsive = DurationTracker()
        self._unused = DurationTracker()
        self._status_changed = trio.Event()
        self._command_lock = trio.Lock()
        self._last_error = ""
        peers.register(START_METHOD, self._on_start_member)
        peers.register(REMOVE_METHOD, self._on_remove_member)
        peers.register(RECOVER_METHOD, self._on_recover)

    async def run(self) -> None:
        """Supervise the local member and follow the ledger location until cancelled."""
        self._gossip.subscribe(lambda _: None, self._on_state)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_location)
            while True:
                try:
                    await self._reconcile()
                    self._last_error = ""
                except (NodeError, OSError) as error:
                    if str(error) != self._last_error:
                        log.warning("cannot manage the local etcd member", why=str(error))
                    self._last_error = str(error)
                with trio.move_on_after(
                    RECONCILE_INTERVAL_S if self.place.now.etcd or self._process.membership() else IDLE_INTERVAL_S
                ):
                    await self.place.wait_for_change()

    def _on_state(self, change: object) -> None:
        if getattr(change, "key", "") == KEY:
            self._status_changed.set()

    async def _follow_location(self) -> None:
        """Adopt the newest ledger location that any node gossips, until cancelled."""
        while True:
            self._status_changed = trio.Event()
            newest = max(
                (node_status.place for node_status in self.statuses.all().values() if node_status),
                default=LedgerLocation(),
            )
            try:
                await self.place.adopt(newest)
            except OSError as error:
                log.error("cannot save the ledger location", why=str(error))
            await self._status_changed.wait()

    def status(self) -> ProtectionStatus:
        """Return the cluster's high availability status as seen from this node."""
        return self.statuses.status(self.place.now)

    # --- The local member

    async def _reconcile(self) -> None:
        await trio.to_thread.run_sync(self._local.repair)
        membership, state = self._process.membership(), None
        try:
            if membership is not None and await self._is_obsolete(membership):
                log.info("this host is no longer an etcd member")
                await trio.to_thread.run_sync(self._process.remove)
                membership = None
            if membership is not None:
                state = await self._check_member()
        finally:
            self._publish_status(membership, state)
        if state and state.get("leader") == state["header"]["member_id"] and self.place.now.etcd:
            await self._manage_membership(state)

    async def _check_member(self) -> dict[str, Any] | None:
        """Return the local member's status, or None. A member that stays unresponsive is restarted."""
        await trio.to_thread.run_sync(self._process.ensure_running)
        state = await self._manager.call_member(self._process.client_url, "/v3/maintenance/status", {})
        silent_s = self._unresponsive.update([self._me] if state is None else [])
        if silent_s.get(self._me, 0.0) > SILENT_MAX_S:
            log.warning("the local etcd member is unresponsive; restarting it")
            self._unresponsive.update([])
            await trio.to_thread.run_sync(self._process.restart)
        return state

    async def _manage_membership(self, state: dict[str, Any]) -> None:
        etcd = self.place.member_client(self._process.client_url)
        try:
            await self._manager.reconcile(etcd, state)
        finally:
            await etcd.close()

    def _publish_status(self, membership: EtcdMembership | None, state: dict[str, Any] | None) -> None:
        """Publish this node's status if it has changed."""
        local, locator = self._local, self.place
        node_status = HaNodeStatus(
            place=locator.now,
            record=EXTERNAL_ETCD if local.has_external_etcd else locator.stored_in,
            member_of=membership.etcd if membership else "",
            serves=state is not None and state.get("leader", "0") != "0" and not state.get("isLearner"),
            port=local.port,
            rack=local.rack,
            ineligible_reason=local.ineligible_reason(),
        )
        if node_status != self.statuses.of(self._me):
            self.statuses.publish(node_status)

    async def rotate_certificates(self) -> None:
        """Update the certificates after a key change.

        Members read their trusted authorities only at startup, so they restart, one after another.
        """
        if not await trio.to_thread.run_sync(self._local.update_certificates):
            return
        self.place.refresh()
        members = [name for name, _ in self.place.now.members]
        if self._me in members:
            await trio.sleep(members.index(self._me) * RESTARTS_APART_S)
            await trio.to_thread.run_sync(self._process.restart)

    async def _is_obsolete(self, membership: EtcdMembership) -> bool:
        """Return whether the local member is obsolete, because etcd has removed it or no ledger is stored there any
        more.
        """
        current = self.place.now
        if current.version <= membership.version:
            return False
        if current.etcd != membership.etcd:
            statuses = self.statuses.all().values()
            unused = all(
                node_status is None or node_status.record not in (None, membership.etcd) for node_status in statuses
            )
            # Nodes that have just migrated may still be deleting their rows.
            return self._unused.update([membership.etcd] if unused else []).get(membership.etcd, 0.0) > UNUSED_S
        if self._me in dict(current.members):
            return False
        etcd = self.place.member_client()
        try:
            member_list = (await etcd.call("/v3/cluster/member/list", {}))["members"]
        finally:
            await etcd.close()
        return not any(self._process.peer_url in each["peerURLs"] for each in member_list)

    # --- Commands between hosts

    def _peer_url(self, host: str) -> str:
        node_status = self.statuses.of(host)
        return f"https://{join_address(self.statuses.address_of(host), node_status.port + 1)}" if node_status else ""

    def _client_url(self, host: str) -> str:
        node_status = self.statuses.of(host)
        return f"https://{join_address(self.statuses.address_of(host), node_status.port)}" if node_status else ""

    async def _start_member_on(self, host: str, membership: EtcdMembership) -> None:
        await self._peers.call(host, START_METHOD, msgspec.msgpack.encode(membership), CALL_TIMEOUT_S)

    async def _on_start_member(self, sender: str, payload: bytes) -> bytes:
        """Handle a request to start an etcd member on this host."""
        membership = _decode(payload)
        if reason := self._local.ineligible_reason():
            raise Conflict(f"Node {self._me} {reason}.")
        present = self._process.membership()
        if present is not None and present.etcd != membership.etcd and not self._can_discard(present):
            raise Conflict(
                f"Node {self._me} is already a member of another etcd, or one is being created. Try again later."
            )
        try:
            await trio.to_thread.run_sync(self._local.update_certificates)
            await trio.to_thread.run_sync(self._process.join, membership)
        except (OSError, NodeError) as error:
            raise Conflict(f"Cannot start etcd on {self._me}: {error}") from None
        return b""

    def _can_discard(self, membership: EtcdMembership) -> bool:
        """Return whether a member of another etcd can be removed, because its creation was abandoned or it is
        superseded.
        """
        if membership.version > self.place.now.version:
            return time.time() - membership.version > 2 * START_TIMEOUT_S
        return membership.etcd != self.place.now.etcd

    async def _on_remove_member(self, sender: str, payload: bytes) -> bytes:
        """Remove the local member of an etcd whose creation failed."""
        membership = self._process.membership()
        if membership is not None and membership.etcd == payload.decode() != self.place.now.etcd:
            await trio.to_thread.run_sync(self._process.remove)
        return b""

    async def _on_recover(self, sender: str, payload: bytes) -> bytes:
        """Recover etcd from the local member after the quorum is permanently lost."""
        try:
            await self._local.force_new_cluster()
        except (OSError, NodeError) as error:
            raise Conflict(f"Cannot recover etcd on {self._me}: {error}") from None
        return b""

    # --- Operator commands

    async def protect(self, requested: Sequence[str] = ()) -> None:
        """Create the etcd and migrate all ledgers to it, or change its members if it exists.

        Raises InvalidValue if `requested` is invalid, and Conflict if the cluster's state does not allow the change.
        """
        async with self._command_lock:
            self._check_requested(requested)
            current = self.place.now
            if current.etcd:
                await self.place.adopt(current.successor(current.etcd, dict(current.members), requested))
            else:
                await self._create_etcd(requested)

    async def release(self) -> None:
        """Migrate all ledgers back to their own hosts. Raises Conflict if a host is unreachable."""
        async with self._command_lock:
            if self.place.now.etcd and (unreachable := self.statuses.unreachable()):
                raise Conflict(
                    "Cannot move the ledgers back to their hosts, because these nodes are unreachable: "
                    f"{', '.join(unreachable)}. Wait for them, or remove them with `fofoca cluster remove`."
                )
            await self.place.adopt(self.place.now.successor("", dict(self.place.now.members)))

    async def recover(self) -> None:
        """Recover from a permanent loss of the quorum, using the most up-to-date surviving member.

        May raise Conflict.
        """
        async with self._command_lock:
            current = self.place.now
            states = {
                name: await self._manager.call_member(url, "/v3/maintenance/status", {})
                for name, url in current.members
            }
            survivors = {name: state for name, state in states.items() if state is not None}
            if not current.etcd or failure_tolerance(len(states), len(survivors)) >= 0:
                raise Conflict("There is nothing to recover: etcd has not lost its quorum.")
            if not survivors:
                raise Conflict(f"Cannot recover etcd: none of its members is reachable ({', '.join(states)}).")
            best = max(survivors, key=lambda name: int(survivors[name].get("raftIndex", 0)))
            try:
                await self._peers.call(best, RECOVER_METHOD, b"", START_TIMEOUT_S)
            except PeerError as error:
                raise Conflict(str(error)) from None
            await self.place.adopt(current.with_single_member(best))

    def _check_requested(self, requested: Sequence[str]) -> None:
        statuses = self.statuses.all()
        if requested and not MEMBERS <= len(requested) <= MEMBERS_LARGE:
            raise InvalidValue(
                "hosts", " ".join(requested), f"Name {MEMBERS} to {MEMBERS_LARGE} hosts, or none to let Fofoca choose."
            )
        for name in requested:
            node_status = statuses.get(name)
            if name not in statuses:
                raise InvalidValue("hosts", name, "No node has this name. Run `fofoca nodes` to list the nodes.")
            if node_status is None or node_status.ineligible_reason:
                raise Conflict(f"Node {name} {node_status.ineligible_reason if node_status else OLDER_VERSION}.")

    async def _create_etcd(self, requested: Sequence[str]) -> None:
        """Start a new etcd on several hosts, and publish its location once it is serving."""
        hosts = [host for host in self.statuses.hosts() if host.alive and not host.leaving]
        founders = choose_members(hosts, requested=requested)
        if len(founders) < MEMBERS:
            raise Conflict(
                f"Cannot create the etcd cluster: it needs {MEMBERS} hosts, but only {len(founders)} can be used "
                f"({self._describe_ineligible()})."
            )
        migrating = [
            name
            for name, node_status in self.statuses.all().items()
            if node_status and node_status.record not in ("", EXTERNAL_ETCD)
        ]
        if migrating:
            raise Conflict(
                f"Cannot create the etcd cluster: the ledgers of {', '.join(migrating)} are still moving back to their "
                "hosts. Try again later."
            )
        if 2 * len(self.statuses.alive()) <= len(self.statuses.all()):
            raise Conflict(
                "Cannot create the etcd cluster: at least half of the nodes are unreachable and may be creating one "
                "too. Try again when they are back."
            )
        etcd = secrets.token_hex(6)
        locator = self.place.now.successor(etcd, {name: self._client_url(name) for name in founders}, requested)
        membership = EtcdMembership(etcd, locator.version, {name: self._peer_url(name) for name in founders})
        await trio.to_thread.run_sync(self._local.update_certificates)
        try:
            for name in founders:
                await self._start_member_on(name, membership)
            with trio.fail_after(START_TIMEOUT_S):
                for _, url in locator.members:
                    await self.place.wait_until_serving(url)
            await self.place.adopt(locator)
        except BaseException as error:
            with trio.move_on_after(CALL_TIMEOUT_S, shield=True):
                for name in founders:
                    await self._remove_member_on(name, etcd)
            if isinstance(error, PeerError | trio.TooSlowError):
                raise Conflict(start_failure(founders, error)) from None
            raise
        log.info("migrating the ledgers to a new etcd cluster", members=" ".join(founders))

    async def _remove_member_on(self, host: str, etcd: str) -> None:
        with suppress(PeerError):
            await self._peers.call(host, REMOVE_METHOD, etcd.encode(), CALL_TIMEOUT_S)

    def _describe_ineligible(self) -> str:
        alive = self.statuses.alive()
        reasons = {
            name: "is unreachable"
            if name not in alive
            else OLDER_VERSION
            if node_status is None
            else node_status.ineligible_reason
            for name, node_status in self.statuses.all().items()
        }
        return (
            "; ".join(f"{name} {reason}" for name, reason in reasons.items() if reason)
            or "the cluster has no other nodes"
        )
