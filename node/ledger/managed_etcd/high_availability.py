"""Protects jobs from the loss of their home: the cluster's hosts run an etcd together, which has all homes' records.

Owns this host's part of it: its member, if it has one, what it tells the others, and the orders to begin and to end.
Every node follows the newest place that it hears of (ledger_location.py); the one whose member leads etcd cares for
it (membership_manager.py).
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
from node.base.config.sections import join_address
from node.base.errors import InvalidValue, NodeError, NotNow, PeerError
from node.ledger.managed_etcd.etcd_process import Membership
from node.ledger.managed_etcd.ha_status import KEY, OPERATORS, Card, Cards, ProtectionStatus
from node.ledger.managed_etcd.ledger_location import Place
from node.ledger.managed_etcd.local_member import OwnPart
from node.ledger.managed_etcd.member_planner import MEMBERS, MEMBERS_OF_MANY, choose, spare
from node.ledger.managed_etcd.membership_manager import Caretaker, Silences
from node.peers.gossip import GossipService
from node.peers.rpc import Peers

OLDER = "runs an older version of Fofoca"
BEGIN, END, RECOVER = "etcd.begin", "etcd.end", "etcd.recover"
CALL_S = 20.0
BEGINS_S = 60.0
LOOK_S = 5.0
LOOK_SELDOM_S = 30.0
"""Where there is nothing to look after."""
SILENT_MAX_S = 60.0
UNUSED_S = 15.0
RESTARTS_APART_S = 5.0

log = logs.get("protection")
_decode = msgspec.msgpack.Decoder(Membership).decode


def start_failure(hosts: Sequence[str], error: BaseException) -> str:
    """Return the message for an etcd cluster that did not start. A timeout has no text of its own."""
    reason = str(error) or f"no response within {BEGINS_S:g} s; see etcd/log in the data directory of each host"
    return f"etcd does not start on {', '.join(hosts)}: {reason}"


class Protection:
    """One node's part. `run` has to run beside the gossip."""

    def __init__(self, own: OwnPart, gossip: GossipService, peers: Peers) -> None:
        self._me = peers.name
        self._own = own
        self._process = own.process
        self._peers = peers
        self._gossip = gossip
        self.place = own.place
        self.cards = Cards(gossip)
        self._care = Caretaker(own.place, self.cards, self._begin_at, self._peer_url, own.away_max_s)
        self._silent = Silences()
        self._unused = Silences()
        self._heard = trio.Event()
        self._ordering = trio.Lock()
        self._trouble = ""
        peers.register(BEGIN, self._on_begin)
        peers.register(END, self._on_end)
        peers.register(RECOVER, self._on_recover)

    async def run(self) -> None:
        """Play this node's part until cancelled."""
        self._gossip.subscribe(lambda _: None, self._on_state)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow)
            while True:
                try:
                    await self._look_after()
                    self._trouble = ""
                except (NodeError, OSError) as error:
                    if str(error) != self._trouble:
                        log.warning("cannot manage the local etcd member", why=str(error))
                    self._trouble = str(error)
                with trio.move_on_after(LOOK_S if self.place.now.etcd or self._process.membership() else LOOK_SELDOM_S):
                    await self.place.change()

    def _on_state(self, change: object) -> None:
        if getattr(change, "key", "") == KEY:
            self._heard.set()

    async def _follow(self) -> None:
        """Take the newest place that anybody tells."""
        while True:
            self._heard = trio.Event()
            newest = max((card.place for card in self.cards.all().values() if card), default=Place())
            try:
                await self.place.learn(newest)
            except OSError as error:
                log.error("cannot save the ledger location", why=str(error))
            await self._heard.wait()

    def status(self) -> ProtectionStatus:
        """Return how many hosts may be lost, as far as this node knows."""
        return self.cards.status(self.place.now)

    # --- this host's member

    async def _look_after(self) -> None:
        await trio.to_thread.run_sync(self._own.repair)
        membership, state = self._process.membership(), None
        try:
            if membership is not None and await self._is_over(membership):
                log.info("this host is no longer an etcd member")
                await trio.to_thread.run_sync(self._process.end)
                membership = None
            if membership is not None:
                state = await self._state()
        finally:
            self._tell(membership, state)
        if state and state.get("leader") == state["header"]["member_id"] and self.place.now.etcd:
            await self._care_for(state)

    async def _state(self) -> dict[str, Any] | None:
        """Return what this host's member says of itself; one that says nothing for long is started anew."""
        await trio.to_thread.run_sync(self._process.keep_running)
        state = await self._care.ask(self._process.client_url, "/v3/maintenance/status", {})
        silent_s = self._silent.follow([self._me] if state is None else [])
        if silent_s.get(self._me, 0.0) > SILENT_MAX_S:
            log.warning("the local etcd member is unresponsive; restarting it")
            self._silent.follow([])
            await trio.to_thread.run_sync(self._process.restart)
        return state

    async def _care_for(self, state: dict[str, Any]) -> None:
        etcd = self.place.member(self._process.client_url)
        try:
            await self._care.look(etcd, state)
        finally:
            await etcd.close()

    def _tell(self, membership: Membership | None, state: dict[str, Any] | None) -> None:
        """Let all nodes know of this one's part."""
        own, place = self._own, self.place
        card = Card(
            place=place.now,
            record=OPERATORS if own.has_own_etcd else place.settled_in,
            member_of=membership.etcd if membership else "",
            serves=state is not None and state.get("leader", "0") != "0" and not state.get("isLearner"),
            port=own.port,
            rack=own.rack,
            obstacle=own.obstacle(),
        )
        if card != self.cards.of(self._me):
            self.cards.tell(card)

    async def renew_trust(self) -> None:
        """After a change of the cluster's keys: members start anew, one after the other, for they read only then whom
        they trust."""
        if not await trio.to_thread.run_sync(self._own.certify):
            return
        self.place.refresh()
        members = [name for name, _ in self.place.now.members]
        if self._me in members:
            await trio.sleep(members.index(self._me) * RESTARTS_APART_S)
            await trio.to_thread.run_sync(self._process.restart)

    async def _is_over(self, membership: Membership) -> bool:
        """Whether this host's member has nothing to do any more: etcd has removed it, or nobody's record is there."""
        now = self.place.now
        if now.version <= membership.version:
            return False
        if now.etcd != membership.etcd:
            cards = self.cards.all().values()
            unused = all(card is None or card.record not in (None, membership.etcd) for card in cards)
            # Homes that have just moved may still be clearing up.
            return self._unused.follow([membership.etcd] if unused else []).get(membership.etcd, 0.0) > UNUSED_S
        if self._me in dict(now.members):
            return False
        etcd = self.place.member()
        try:
            listed = (await etcd.call("/v3/cluster/member/list", {}))["members"]
        finally:
            await etcd.close()
        return not any(self._process.peer_url in each["peerURLs"] for each in listed)

    # --- orders to hosts

    def _peer_url(self, host: str) -> str:
        card = self.cards.of(host)
        return f"https://{join_address(self.cards.address_of(host), card.port + 1)}" if card else ""

    def _client_url(self, host: str) -> str:
        card = self.cards.of(host)
        return f"https://{join_address(self.cards.address_of(host), card.port)}" if card else ""

    async def _begin_at(self, host: str, membership: Membership) -> None:
        await self._peers.call(host, BEGIN, msgspec.msgpack.encode(membership), CALL_S)

    async def _on_begin(self, sender: str, payload: bytes) -> bytes:
        """Another node, or this one, has this host become a member."""
        membership = _decode(payload)
        if obstacle := self._own.obstacle():
            raise NotNow(f"Node {self._me} {obstacle}.")
        present = self._process.membership()
        if present is not None and present.etcd != membership.etcd and not self._may_give_up(present):
            raise NotNow(
                f"Node {self._me} is already a member of another etcd, or one is being created. Try again later."
            )
        try:
            await trio.to_thread.run_sync(self._own.certify)
            await trio.to_thread.run_sync(self._process.begin, membership)
        except (OSError, NodeError) as error:
            raise NotNow(f"Cannot start etcd on {self._me}: {error}") from None
        return b""

    def _may_give_up(self, membership: Membership) -> bool:
        """Whether a member of another etcd can go: its order was given up, or another place has taken its place."""
        if membership.version > self.place.now.version:
            return time.time() - membership.version > 2 * BEGINS_S
        return membership.etcd != self.place.now.etcd

    async def _on_end(self, sender: str, payload: bytes) -> bytes:
        """An etcd that was to be founded was not: take back what was begun."""
        membership = self._process.membership()
        if membership is not None and membership.etcd == payload.decode() != self.place.now.etcd:
            await trio.to_thread.run_sync(self._process.end)
        return b""

    async def _on_recover(self, sender: str, payload: bytes) -> bytes:
        """Most members are lost for good: go on with what this host's has."""
        try:
            await self._own.go_on_alone()
        except (OSError, NodeError) as error:
            raise NotNow(f"Cannot recover etcd on {self._me}: {error}") from None
        return b""

    # --- orders of operators

    async def protect(self, asked: Sequence[str] = ()) -> None:
        """Have all homes' records move into an etcd of the hosts, or its members to others. NotNow, InvalidValue."""
        async with self._ordering:
            self._check(asked)
            now = self.place.now
            if now.etcd:
                await self.place.learn(now.after(now.etcd, dict(now.members), asked))
            else:
                await self._found(asked)

    async def release(self) -> None:
        """Have all homes' records move back to their own hosts. NotNow."""
        async with self._ordering:
            if self.place.now.etcd and (away := self.cards.away()):
                raise NotNow(
                    "Cannot move the ledgers back to their hosts, because these nodes are unreachable: "
                    f"{', '.join(away)}. Wait for them, or remove them with `fofoca cluster remove`."
                )
            await self.place.learn(self.place.now.after("", dict(self.place.now.members)))

    async def recover(self) -> None:
        """After the loss of most members for good: go on with the records of the one that knows most. NotNow."""
        async with self._ordering:
            now = self.place.now
            states = {name: await self._care.ask(url, "/v3/maintenance/status", {}) for name, url in now.members}
            left = {name: state for name, state in states.items() if state is not None}
            if not now.etcd or spare(len(states), len(left)) >= 0:
                raise NotNow("There is nothing to recover: etcd has not lost its quorum.")
            if not left:
                raise NotNow(f"Cannot recover etcd: none of its members is reachable ({', '.join(states)}).")
            best = max(left, key=lambda name: int(left[name].get("raftIndex", 0)))
            try:
                await self._peers.call(best, RECOVER, b"", BEGINS_S)
            except PeerError as error:
                raise NotNow(str(error)) from None
            await self.place.learn(now.of_one(best))

    def _check(self, asked: Sequence[str]) -> None:
        cards = self.cards.all()
        if asked and not MEMBERS <= len(asked) <= MEMBERS_OF_MANY:
            raise InvalidValue(
                "hosts", " ".join(asked), f"Name {MEMBERS} to {MEMBERS_OF_MANY} hosts, or none to let Fofoca choose."
            )
        for name in asked:
            card = cards.get(name)
            if name not in cards:
                raise InvalidValue("hosts", name, "No node has this name. Run `fofoca nodes` to list the nodes.")
            if card is None or card.obstacle:
                raise NotNow(f"Node {name} {card.obstacle if card else OLDER}.")

    async def _found(self, asked: Sequence[str]) -> None:
        """Begin an etcd on several hosts at once, and let the cluster know when it works."""
        hosts = [host for host in self.cards.hosts() if host.alive and not host.leaving]
        founders = choose(hosts, asked=asked)
        if len(founders) < MEMBERS:
            raise NotNow(
                f"Cannot create the etcd cluster: it needs {MEMBERS} hosts, but only {len(founders)} can be used "
                f"({self._obstacles()})."
            )
        left = [name for name, card in self.cards.all().items() if card and card.record not in ("", OPERATORS)]
        if left:
            raise NotNow(
                f"Cannot create the etcd cluster: the ledgers of {', '.join(left)} are still moving back to their "
                "hosts. Try again later."
            )
        if 2 * len(self.cards.alive()) <= len(self.cards.all()):
            raise NotNow(
                "Cannot create the etcd cluster: at least half of the nodes are unreachable and may be creating one "
                "too. Try again when they are back."
            )
        etcd = secrets.token_hex(6)
        place = self.place.now.after(etcd, {name: self._client_url(name) for name in founders}, asked)
        membership = Membership(etcd, place.version, {name: self._peer_url(name) for name in founders})
        await trio.to_thread.run_sync(self._own.certify)
        try:
            for name in founders:
                await self._begin_at(name, membership)
            with trio.fail_after(BEGINS_S):
                for _, url in place.members:
                    await self.place.until_it_serves(url)
            await self.place.learn(place)
        except BaseException as error:
            with trio.move_on_after(CALL_S, shield=True):
                for name in founders:
                    await self._take_back(name, etcd)
            if isinstance(error, PeerError | trio.TooSlowError):
                raise NotNow(start_failure(founders, error)) from None
            raise
        log.info("migrating the ledgers to a new etcd cluster", members=" ".join(founders))

    async def _take_back(self, host: str, etcd: str) -> None:
        with suppress(PeerError):
            await self._peers.call(host, END, etcd.encode(), CALL_S)

    def _obstacles(self) -> str:
        alive = self.cards.alive()
        obstacles = {
            name: "is unreachable" if name not in alive else OLDER if card is None else card.obstacle
            for name, card in self.cards.all().items()
        }
        return "; ".join(f"{name} {why}" for name, why in obstacles.items() if why) or "the cluster has no other nodes"
