"""Cares for the cluster's etcd, on the one node whose member leads it: replaces members, and keeps their space free.

Which step comes next is decided in member_planner.py. Each is carried out by etcd itself, so a leader that was
replaced, and
does not know it, changes nothing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeAlias

import msgspec
import trio

from node.base import logs
from node.ledger.etcd.client import EtcdError, EtcdGateway
from node.ledger.managed_etcd.etcd_process import Membership
from node.ledger.managed_etcd.ha_status import Cards
from node.ledger.managed_etcd.ledger_location import RecordPlace
from node.ledger.managed_etcd.member_planner import Add, Member, Promote, Remove, next_step

IN_STEP = 0.9
"""How much of the leader's log a newcomer must have, as etcd itself wants it."""
WASTE_BYTES = 256 << 20
"""So much unused space in a member's file is given back to the host."""
FULL = "NOSPACE"

Begin: TypeAlias = "Callable[[str, Membership], Awaitable[None]]"
Listed: TypeAlias = "Sequence[Mapping[str, Any]]"
"""The members, as etcd lists them."""
States: TypeAlias = "Mapping[str, Mapping[str, Any] | None]"
"""What each member says of itself, by its id; None from one that does not answer."""

log = logs.get("protection")


class Silences:
    """For how long each of some things has lasted, in trio's time."""

    def __init__(self) -> None:
        self._since_s: dict[str, float] = {}

    def follow(self, names: Collection[str]) -> dict[str, float]:
        """Hear for which it holds now; return since how many seconds, at least a moment."""
        now_s = trio.current_time()
        self._since_s = {name: self._since_s.get(name, now_s) for name in names}
        return {name: now_s - since_s + 0.001 for name, since_s in self._since_s.items()}


class Caretaker:
    """`begin` has a host become a member. `url_of`: where members of a host listen to each other. `away_max_s`: so long
    a host may be away, or drained, before another one takes its place."""

    def __init__(
        self, place: RecordPlace, cards: Cards, begin: Begin, url_of: Callable[[str], str], away_max_s: float
    ) -> None:
        self._place = place
        self._cards = cards
        self._begin = begin
        self._url_of = url_of
        self._away_max_s = away_max_s
        self._silent = Silences()
        self._drained = Silences()

    async def look(self, etcd: EtcdGateway, leader: Mapping[str, Any]) -> None:
        """Do what has to be done next, if anything. `leader`: the status of this host's member. EtcdError."""
        listed = (await etcd.call("/v3/cluster/member/list", {}))["members"]
        states = await self._states(listed)
        members = self._members(listed, states, int(leader["raftIndex"]))
        hosts = self._cards.hosts()
        drained_s = self._drained.follow([host.name for host in hosts if host.leaving])
        hosts = [
            msgspec.structs.replace(host, leaving=drained_s.get(host.name, 0.0) > self._away_max_s) for host in hosts
        ]
        step = next_step(hosts, members, self._away_max_s, self._place.now.asked)
        if step is not None:
            log.info("changing the etcd membership", step=str(step))
        match step:
            case Add(host):
                body = {"peerURLs": [self._url_of(host)], "isLearner": True}
                listed = (await etcd.call("/v3/cluster/member/add", body))["members"]
            case Promote(member):
                listed = (await etcd.call("/v3/cluster/member/promote", {"ID": member.id}))["members"]
            case Remove(member):
                listed = (await etcd.call("/v3/cluster/member/remove", {"ID": member.id}))["members"]
        await self._tell(listed)
        await self._begin_newcomers(listed)
        if step is None and all(states.values()):
            await self._free_space(etcd, listed, states)

    async def _states(self, listed: Listed) -> States:
        states: dict[str, dict[str, Any] | None] = {}

        async def ask(each: Mapping[str, Any]) -> None:
            states[each["ID"]] = None
            if each.get("clientURLs"):
                states[each["ID"]] = await self.ask(each["clientURLs"][0], "/v3/maintenance/status", {})

        async with trio.open_nursery() as nursery:
            for each in listed:
                nursery.start_soon(ask, each)
        return states

    async def ask(self, url: str, path: str, body: Mapping[str, Any]) -> dict[str, Any] | None:
        """Call one member; None where it does not answer."""
        etcd = self._place.member(url)
        try:
            return await etcd.call(path, body)
        except EtcdError:
            return None
        finally:
            await etcd.close()

    def _members(self, listed: Listed, states: States, index: int) -> list[Member]:
        silent_s = self._silent.follow([id_ for id_, state in states.items() if state is None])
        alive = self._cards.alive()
        members = []
        for each in listed:
            host, state = self._host_of(each), states[each["ID"]]
            card = self._cards.of(host)
            members.append(
                Member(
                    id=each["ID"],
                    host=host,
                    learns=each.get("isLearner", False),
                    learned=state is not None and int(state.get("raftIndex", 0)) >= IN_STEP * index,
                    silent_s=silent_s.get(each["ID"], 0.0),
                    lost=bool(each.get("name")) and host in alive and card is not None and not card.member_of,
                )
            )
        return members

    def _host_of(self, listed: Mapping[str, Any]) -> str:
        """Return the host of a member: one that has not begun yet has no name, but a place."""
        if listed.get("name"):
            return str(listed["name"])
        urls = listed.get("peerURLs", ())
        return next((name for name in self._cards.all() if self._url_of(name) in urls), "")

    async def _tell(self, listed: Listed) -> None:
        """Let all nodes know who the members are."""
        now = self._place.now
        voters = [each for each in listed if each.get("clientURLs") and not each.get("isLearner")]
        members = {each["name"]: each["clientURLs"][0] for each in voters}
        if members and tuple(sorted(members.items())) != now.members:
            await self._place.learn(now.after(now.etcd, members, now.asked))

    async def _begin_newcomers(self, listed: Listed) -> None:
        """Tell hosts that are members, and have not begun, to do so. They may be told twice."""
        members = {self._host_of(each): each["peerURLs"][0] for each in listed}
        for each in listed:
            if each.get("isLearner") and not each.get("name"):
                now = self._place.now
                await self._begin(self._host_of(each), Membership(now.etcd, now.version, members, each["ID"]))

    async def _free_space(self, etcd: EtcdGateway, listed: Listed, states: States) -> None:
        """Give unused space back, of one member at a time: it answers nobody meanwhile. When etcd was full and took no
        writes, make it forget old versions, give back all space, and let it write again."""
        alarms = (await etcd.call("/v3/maintenance/alarm", {"action": "GET"})).get("alarms", [])
        full = [alarm for alarm in alarms if alarm.get("alarm") == FULL]
        if full:
            log.error("etcd ran out of space; compacting and defragmenting it")
            newest = max(int(state["header"]["revision"]) for state in states.values() if state)
            with suppress(EtcdError):  # it may have forgotten them already
                await etcd.call("/v3/kv/compaction", {"revision": str(newest), "physical": True})
        wasteful = [each for each in listed if full or _waste_bytes(states[each["ID"]]) > WASTE_BYTES]
        for each in wasteful if full else wasteful[:1]:
            await self.ask(each["clientURLs"][0], "/v3/maintenance/defragment", {})
        for alarm in full:
            await etcd.call("/v3/maintenance/alarm", {**alarm, "action": "DEACTIVATE"})


def _waste_bytes(state: Mapping[str, Any] | None) -> int:
    return int(state.get("dbSize", 0)) - int(state.get("dbSizeInUse", 0)) if state else 0
