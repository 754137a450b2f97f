"""Apply the reconciler's membership changes, and reclaim unused space, on the node that hosts the etcd leader."""

import time
from collections.abc import Awaitable, Callable, Collection, Mapping

import trio

from cluster.replication.model import EtcdMembership, HostView, MemberProbe
from cluster.replication.planner import Add, Promote, Remove
from cluster.replication.reconciler import (
    Change,
    ClusterView,
    Reconciler,
    TransferLeadership,
    UpdateAddress,
    describe_change,
    host_of,
    learners_to_start,
    updated_location,
)
from node.base import logs
from node.ledger.etcd.client import Body, EtcdClient
from node.ledger.managed_etcd import etcd_program, member_calls, space
from node.ledger.managed_etcd.consistency_check import ConsistencyCheck
from node.ledger.managed_etcd.ha_status import HaStatusTable
from node.ledger.managed_etcd.ledger_location import ManagedLocator
from node.peers.events.log import EventSink
from scheduler.model.notice import Notice, NoticeKind

type StartMember = Callable[[str, EtcdMembership], Awaitable[None]]

log = logs.get("protection")


class MembershipManager:
    """Performs the I/O of a `Reconciler`. `start_member` starts a member on a host."""

    def __init__(
        self,
        locator: ManagedLocator,
        statuses: HaStatusTable,
        start_member: StartMember,
        emit: EventSink,
        replace_after_s: float,
    ) -> None:
        self._locator = locator
        self._statuses = statuses
        self._start_member = start_member
        self._emit = emit
        self._reconciler = Reconciler(replace_after_s)
        self._consistency = ConsistencyCheck(locator, emit)

    async def reconcile(
        self, etcd: EtcdClient, leader: MemberProbe, rebooting: Collection[str] = (), costs: Mapping[str, int] = {}
    ) -> bool:
        """Perform the next membership or maintenance step, and return whether the membership changed.

        `etcd` is a client for the local member, and `leader` is that member's status. May raise NodeError.
        """
        etcd_id = self._locator.now.etcd
        # Listing the alarms makes every member write to its disk.
        alarms = await member_calls.list_alarms(etcd) if leader.has_errors else []
        if await self._consistency.run_if_due(etcd, leader, alarms):
            return True
        retiring = await member_calls.retiring_members(etcd)  # This read confirms the quorum.
        members = await member_calls.list_members_unconfirmed(etcd)
        probes = await member_calls.probe_members(self._locator, members, known=leader)
        hosts = self._statuses.hosts()
        removed = self._statuses.removed()
        retiring = {*retiring, *(member.id for member in members if host_of(member, hosts) in removed)}
        view = ClusterView(self._locator.now, hosts, members, probes, leader, retiring, rebooting, costs)
        change = self._reconciler.step(trio.current_time(), view)
        if change is not None:
            response = await etcd.call(*_request(change, hosts))
            if "members" in response:
                members = member_calls.read_members(response)
            host, text = describe_change(change, hosts)
            warning = etcd_program.promotion_warning(probe.version for probe in probes.values())
            if warning and isinstance(change, Promote):
                text = f"{text}. {warning}"
            log.info("changed the etcd membership", host=host, change=text)
            self._emit([Notice(NoticeKind.ETCD_CHANGED, text, node=host)])
        if self._locator.now.etcd != etcd_id:  # High availability was turned off meanwhile.
            return False
        await self._locator.adopt(updated_location(self._locator.now, members, time.time()))
        for host, membership in learners_to_start(self._locator.now, members, hosts).items():
            await self._start_member(host, membership)
        if change is None:
            await space.reclaim_space(self._locator, etcd, members, probes, alarms)
        return change is not None


def _request(change: Change, hosts: Mapping[str, HostView]) -> tuple[str, Body]:
    match change:
        case Add(host):
            return "/v3/cluster/member/add", {"peerURLs": [hosts[host].peer_url], "isLearner": True}
        case Promote(member):
            return "/v3/cluster/member/promote", {"ID": member.id}
        case Remove(member):
            return "/v3/cluster/member/remove", {"ID": member.id}
        case UpdateAddress(member, peer_url):
            return "/v3/cluster/member/update", {"ID": member.id, "peerURLs": [peer_url]}
        case TransferLeadership(member):
            return "/v3/maintenance/transfer-leadership", {"targetID": member.id}
