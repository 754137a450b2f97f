"""Compare the data of etcd's members periodically, and remove a member that differs, so that it is rebuilt.

etcd has a similar check, but it only raises the CORRUPT alarm, which stops all reads and writes until an operator acts.
Fofoca does not enable that check. If the alarm is raised anyway, it is cleared once the members agree.
"""

from collections.abc import Sequence
from contextlib import suppress

import trio

from cluster.replication.consistency import DataHash, Verdict, compare_hashes
from cluster.replication.model import ListedMember, MemberProbe
from node.base import logs
from node.ledger.etcd.client import Body, EtcdClient, EtcdError
from node.ledger.managed_etcd import member_calls
from node.ledger.managed_etcd.ledger_location import ManagedLocator
from node.peers.events.log import EventSink
from scheduler.model.notice import Notice, NoticeKind

CORRUPT_ALARM = "CORRUPT"
INTERVAL_S = 600.0
HASH_TIMEOUT_S = 60.0

log = logs.get("protection")


class ConsistencyCheck:
    """The check of the agent on the etcd leader's host."""

    def __init__(self, locator: ManagedLocator, emit: EventSink) -> None:
        self._locator = locator
        self._emit = emit
        self._due_s = 0.0
        self._verdict = Verdict.CONSISTENT, ""

    async def run_if_due(self, etcd: EtcdClient, leader: MemberProbe, alarms: Sequence[Body]) -> bool:
        """Compare the members if that is due or an alarm is active. Return whether the next round should come soon.

        May raise EtcdError.
        """
        corruption_alarms = [alarm for alarm in alarms if alarm.get("alarm") == CORRUPT_ALARM]
        if not corruption_alarms and trio.current_time() < self._due_s:
            return False
        # `list_members` reads a key, which fails during the alarm.
        members = await member_calls.list_members_unconfirmed(etcd)
        voters = [member for member in members if not member.is_learner]
        former_verdict, former_suspect = self._verdict
        self._verdict = compare_hashes(await self._hashes(voters), len(voters))
        verdict, suspect = self._verdict
        self._due_s = trio.current_time() + INTERVAL_S
        if verdict is Verdict.MINORITY_DIFFERS:
            self._due_s = 0.0
            # One mismatch can come from a compaction that is in progress.
            if verdict == former_verdict and suspect == former_suspect:
                await self._remove(etcd, voters, suspect)
            return True
        if verdict is Verdict.NO_MAJORITY and former_verdict is not verdict:
            log.error("the etcd members have different data, and no majority agrees")
            text = "found that the etcd members have different data, and no majority agrees"
            self._emit([Notice(NoticeKind.ETCD_BROKEN, text, node=_name(voters, leader.id))])
        if verdict is Verdict.CONSISTENT:
            for alarm in corruption_alarms:
                log.warning("clearing etcd's CORRUPT alarm, because all members have the same data")
                await etcd.call("/v3/maintenance/alarm", {**alarm, "action": "DEACTIVATE"})
        return False

    async def _hashes(self, voters: Sequence[ListedMember]) -> dict[str, DataHash]:
        probes = await member_calls.probe_members(self._locator, list(voters))
        revision = min((probe.revision for probe in probes.values()), default=0)
        hashes = {}
        for member in voters:
            if member.id not in probes:
                continue
            async with self._locator.member_client(member.client_url) as etcd:
                etcd.timeout_s = HASH_TIMEOUT_S
                with suppress(EtcdError):
                    response = await etcd.call("/v3/maintenance/hashkv", {"revision": str(revision)})
                    hashes[member.id] = DataHash(
                        response.get("hash", 0), response.get("compact_revision", 0), probes[member.id].version
                    )
        return hashes

    async def _remove(self, etcd: EtcdClient, voters: Sequence[ListedMember], id_: str) -> None:
        text = "has etcd data that differs from that of the other members: it is removed and rebuilt"
        log.error("removing an etcd member whose data differs from that of the others", host=_name(voters, id_))
        self._emit([Notice(NoticeKind.ETCD_BROKEN, text, node=_name(voters, id_))])
        await etcd.call("/v3/cluster/member/remove", {"ID": id_})


def _name(members: Sequence[ListedMember], id_: str) -> str:
    return next((member.name for member in members if member.id == id_), "")
