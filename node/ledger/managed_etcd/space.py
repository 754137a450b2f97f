"""Keep the managed etcd below its quota, and report when the stored data itself approaches it."""

from collections.abc import Mapping, Sequence
from contextlib import suppress

from cluster.replication.model import ListedMember, MemberProbe
from node.base import logs
from node.ledger.etcd.client import Body, EtcdClient, EtcdError
from node.ledger.managed_etcd import member_calls
from node.ledger.managed_etcd.ledger_location import ManagedLocator

WASTE_BYTES = 256 << 20
"""A member is defragmented once its file has this much unused space."""
MAINTENANCE_TIMEOUT_S = 300.0
"""etcd continues a defragmentation after its caller has left, so a short timeout would stall several members at
once."""
NO_SPACE_ALARM = "NOSPACE"
NEARLY_FULL = 0.8
SPACE_WARNING = (
    f"etcd uses more than {NEARLY_FULL:.0%} of its quota. Once it is full, no job is accepted or started. "
    "Raise ledger.member_quota_bytes on its members and restart their agents"
)

log = logs.get("protection")


def lacks_space(probe: MemberProbe | None, quota_bytes: int) -> bool:
    return probe is not None and probe.used_bytes >= NEARLY_FULL * quota_bytes


async def reclaim_space(
    locator: ManagedLocator,
    etcd: EtcdClient,
    members: Sequence[ListedMember],
    probes: Mapping[str, MemberProbe],
    alarms: Sequence[Body],
) -> None:
    """Defragment one member at a time, because a member is unresponsive meanwhile. May raise EtcdError.

    If etcd ran out of space, compact its history, defragment the members and clear the alarm. Writes have stopped
    anyway in that case. Otherwise, defragmentation waits until all members are healthy.
    """
    space_alarms = [alarm for alarm in alarms if alarm.get("alarm") == NO_SPACE_ALARM]
    healthy = [member for member in members if member.id in probes]
    if space_alarms and healthy:
        log.error("etcd ran out of space; compacting and defragmenting it")
        compaction = {"revision": str(max(probe.revision for probe in probes.values())), "physical": True}
        with suppress(EtcdError):  # it may already be compacted
            await _maintain(locator, healthy[0], "/v3/kv/compaction", compaction)
    if space_alarms:
        to_defragment = healthy
    elif len(healthy) == len(members):
        fragmented = [member for member in healthy if probes[member.id].unused_bytes > WASTE_BYTES]
        to_defragment = fragmented[:1]
    else:
        to_defragment = []
    for member in to_defragment:
        await _maintain(locator, member, "/v3/maintenance/defragment", {})
    for alarm in space_alarms:
        await etcd.call("/v3/maintenance/alarm", {**alarm, "action": "DEACTIVATE"})


async def reclaim_if_full(locator: ManagedLocator) -> None:
    """Let a full etcd accept writes again, for an agent that starts. Without them, no agent can open its ledger."""
    async with locator.member_client() as etcd:
        try:
            alarms = await member_calls.list_alarms(etcd)
            if any(alarm.get("alarm") == NO_SPACE_ALARM for alarm in alarms):
                members = await member_calls.list_members(etcd)
                await reclaim_space(locator, etcd, members, await member_calls.probe_members(locator, members), alarms)
        except EtcdError as error:
            log.warning("cannot check whether etcd has space", why=str(error))


async def _maintain(locator: ManagedLocator, member: ListedMember, path: str, body: Body) -> None:
    async with locator.member_client(member.client_url) as etcd:
        etcd.timeout_s = MAINTENANCE_TIMEOUT_S
        await etcd.call(path, body)
