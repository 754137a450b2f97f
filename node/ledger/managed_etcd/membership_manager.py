"""Manage the members of the cluster's etcd from the node that hosts the etcd leader.

The manager replaces failed members and reclaims unused space. `member_planner.py` decides the next step. etcd itself
performs each step, so a deposed leader cannot change anything.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeAlias

import msgspec
import trio

from node.base import logs
from node.ledger.etcd.client import EtcdClient, EtcdError
from node.ledger.managed_etcd.etcd_process import EtcdMembership
from node.ledger.managed_etcd.ha_status import HaStatusTable
from node.ledger.managed_etcd.ledger_location import ManagedLocator
from node.ledger.managed_etcd.member_planner import Add, EtcdMember, Promote, Remove, next_step

CAUGHT_UP_FRACTION = 0.9
"""Fraction of the leader's log that a learner needs before promotion. etcd uses the same threshold."""
WASTE_BYTES = 256 << 20
"""A member is defragmented once its file has this much unused space."""
NO_SPACE_ALARM = "NOSPACE"

StartMember: TypeAlias = "Callable[[str, EtcdMembership], Awaitable[None]]"
MemberList: TypeAlias = "Sequence[Mapping[str, Any]]"
"""The member list in etcd's format."""
MemberStatuses: TypeAlias = "Mapping[str, Mapping[str, Any] | None]"
"""The status of each member by ID, or None for a member that does not respond."""

log = logs.get("protection")


class DurationTracker:
    """Tracks how long a condition has held for each key, in trio time."""

    def __init__(self) -> None:
        self._since_s: dict[str, float] = {}

    def update(self, names: Collection[str]) -> dict[str, float]:
        """Set the keys for which the condition holds now, and return each one's duration in seconds, which is always
        positive.
        """
        now_s = trio.current_time()
        self._since_s = {name: self._since_s.get(name, now_s) for name in names}
        return {name: now_s - since_s + 0.001 for name, since_s in self._since_s.items()}


class MembershipManager:
    """Reconciles the etcd membership with the cluster's hosts.

    `start_member` starts a member on a host. `url_of` returns a host's peer URL. `replace_after_s` is how long a host
    may be unreachable or draining before its member is replaced.
    """

    def __init__(
        self,
        locator: ManagedLocator,
        statuses: HaStatusTable,
        start_member: StartMember,
        url_of: Callable[[str], str],
        replace_after_s: float,
    ) -> None:
        self._locator = locator
        self._statuses = statuses
        self._start_member = start_member
        self._url_of = url_of
        self._replace_after_s = replace_after_s
        self._unresponsive = DurationTracker()
        self._drained = DurationTracker()

    async def reconcile(self, etcd: EtcdClient, leader: Mapping[str, Any]) -> None:
        """Perform the next membership or maintenance step, if any.

        `leader` is the status of the local member. May raise EtcdError.
        """
        member_list = (await etcd.call("/v3/cluster/member/list", {}))["members"]
        states = await self._fetch_states(member_list)
        members = self._members(member_list, states, int(leader["raftIndex"]))
        hosts = self._statuses.hosts()
        drained_s = self._drained.update([host.name for host in hosts if host.leaving])
        hosts = [
            msgspec.structs.replace(host, leaving=drained_s.get(host.name, 0.0) > self._replace_after_s)
            for host in hosts
        ]
        step = next_step(hosts, members, self._replace_after_s, self._locator.now.asked)
        if step is not None:
            log.info("changing the etcd membership", step=str(step))
        match step:
            case Add(host):
                body = {"peerURLs": [self._url_of(host)], "isLearner": True}
                member_list = (await etcd.call("/v3/cluster/member/add", body))["members"]
            case Promote(member):
                member_list = (await etcd.call("/v3/cluster/member/promote", {"ID": member.id}))["members"]
            case Remove(member):
                member_list = (await etcd.call("/v3/cluster/member/remove", {"ID": member.id}))["members"]
        await self._publish_members(member_list)
        await self._start_learners(member_list)
        if step is None and all(states.values()):
            await self._reclaim_space(etcd, member_list, states)

    async def _fetch_states(self, member_list: MemberList) -> MemberStatuses:
        states: dict[str, dict[str, Any] | None] = {}

        async def fetch(each: Mapping[str, Any]) -> None:
            states[each["ID"]] = None
            if each.get("clientURLs"):
                states[each["ID"]] = await self.call_member(each["clientURLs"][0], "/v3/maintenance/status", {})

        async with trio.open_nursery() as nursery:
            for each in member_list:
                nursery.start_soon(fetch, each)
        return states

    async def call_member(self, url: str, path: str, body: Mapping[str, Any]) -> dict[str, Any] | None:
        """Call a single member, and return None if the call fails."""
        etcd = self._locator.member_client(url)
        try:
            return await etcd.call(path, body)
        except EtcdError:
            return None
        finally:
            await etcd.close()

    def _members(self, member_list: MemberList, states: MemberStatuses, index: int) -> list[EtcdMember]:
        """Convert etcd's member list into the planner's `EtcdMember` records."""
        silent_s = self._unresponsive.update([id_ for id_, state in states.items() if state is None])
        alive = self._statuses.alive()
        members = []
        for each in member_list:
            host, state = self._host_of(each), states[each["ID"]]
            node_status = self._statuses.of(host)
            members.append(
                EtcdMember(
                    id=each["ID"],
                    host=host,
                    is_learner=each.get("isLearner", False),
                    caught_up=state is not None and int(state.get("raftIndex", 0)) >= CAUGHT_UP_FRACTION * index,
                    silent_s=silent_s.get(each["ID"], 0.0),
                    lost=bool(each.get("name"))
                    and host in alive
                    and node_status is not None
                    and not node_status.member_of,
                )
            )
        return members

    def _host_of(self, member: Mapping[str, Any]) -> str:
        """Return a member's host. A member that has not started has no name yet, and is identified by its peer URL."""
        if member.get("name"):
            return str(member["name"])
        urls = member.get("peerURLs", ())
        return next((name for name in self._statuses.all() if self._url_of(name) in urls), "")

    async def _publish_members(self, member_list: MemberList) -> None:
        """Publish the voting members to all nodes if they have changed."""
        location = self._locator.now
        voters = [each for each in member_list if each.get("clientURLs") and not each.get("isLearner")]
        members = {each["name"]: each["clientURLs"][0] for each in voters}
        if members and tuple(sorted(members.items())) != location.members:
            await self._locator.adopt(location.successor(location.etcd, members, location.asked))

    async def _start_learners(self, member_list: MemberList) -> None:
        """Start the learners that have been added but are not running yet. The request is idempotent."""
        members = {self._host_of(each): each["peerURLs"][0] for each in member_list}
        for each in member_list:
            if each.get("isLearner") and not each.get("name"):
                location = self._locator.now
                await self._start_member(
                    self._host_of(each), EtcdMembership(location.etcd, location.version, members, each["ID"])
                )

    async def _reclaim_space(self, etcd: EtcdClient, member_list: MemberList, states: MemberStatuses) -> None:
        """Defragment one member at a time, because a member is unresponsive meanwhile.

        If etcd ran out of space, compact its history, defragment all members and clear the alarm.
        """
        alarms = (await etcd.call("/v3/maintenance/alarm", {"action": "GET"})).get("alarms", [])
        full = [alarm for alarm in alarms if alarm.get("alarm") == NO_SPACE_ALARM]
        if full:
            log.error("etcd ran out of space; compacting and defragmenting it")
            newest = max(int(state["header"]["revision"]) for state in states.values() if state)
            with suppress(EtcdError):  # it may already be compacted
                await etcd.call("/v3/kv/compaction", {"revision": str(newest), "physical": True})
        wasteful = [each for each in member_list if full or _waste_bytes(states[each["ID"]]) > WASTE_BYTES]
        for each in wasteful if full else wasteful[:1]:
            await self.call_member(each["clientURLs"][0], "/v3/maintenance/defragment", {})
        for alarm in full:
            await etcd.call("/v3/maintenance/alarm", {**alarm, "action": "DEACTIVATE"})


def _waste_bytes(state: Mapping[str, Any] | None) -> int:
    return int(state.get("dbSize", 0)) - int(state.get("dbSizeInUse", 0)) if state else 0
