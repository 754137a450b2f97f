"""Query etcd's members, and convert the responses into the records of `cluster.replication`."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import trio

from cluster.replication.model import ListedMember, MemberProbe
from node.ledger.etcd.client import Body, EtcdClient, EtcdError, after_prefix, data
from node.ledger.etcd.connection import open_stream
from node.ledger.managed_etcd.etcd_program import parse_version
from node.ledger.managed_etcd.ledger_location import ManagedLocator
from node.peers.fan_out import call_all

RETIRING = b"fofoca-retiring/"
"""The prefix of the keys that mark members as retiring. Ledger keys start with a slash, so they cannot collide."""
RETIRING_TTL_S = 20
CONNECT_TIMEOUT_S = 1.0


async def probe(locator: ManagedLocator, url: str) -> MemberProbe | None:
    """Return the status of the member at `url`, or None if it does not respond."""
    try:
        async with locator.reused_client(url) as etcd:
            status = await etcd.call("/v3/maintenance/status", {})
    except EtcdError:
        return None
    leader = str(status.get("leader", "0"))
    return MemberProbe(
        id=str(status["header"]["member_id"]),
        leader="" if leader == "0" else leader,
        is_learner=bool(status.get("isLearner")),
        index=int(status.get("raftIndex", 0)),
        version=parse_version(status.get("version", "")),
        revision=int(status["header"].get("revision", 0)),
        used_bytes=int(status.get("dbSizeInUse", 0)),
        unused_bytes=int(status.get("dbSize", 0)) - int(status.get("dbSizeInUse", 0)),
        has_errors=bool(status.get("errors")),
    )


async def probe_all(locator: ManagedLocator, urls: Mapping[str, str]) -> dict[str, MemberProbe]:
    """Probe several members concurrently, and return the responses under the keys of `urls`."""

    async def probe_one(key: str) -> MemberProbe | None:
        return await probe(locator, urls[key]) if urls[key] else None

    responses = await call_all(urls, probe_one)
    return {key: response for key, response in responses.items() if response is not None}


async def probe_members(
    locator: ManagedLocator, members: list[ListedMember], known: MemberProbe | None = None
) -> dict[str, MemberProbe]:
    """Return the members' responses by ID. A different member that has taken over an address does not count.

    `known` is a recent response, whose member is not probed again.
    """
    urls = {member.id: member.client_url for member in members}
    probes = {}
    if known is not None and urls.pop(known.id, ""):
        probes[known.id] = known
    probes |= await probe_all(locator, urls)
    return {id_: response for id_, response in probes.items() if response.id == id_}


def read_members(response: Mapping[str, Any]) -> list[ListedMember]:
    """Return the member list in the response to a membership call."""
    return [_read_member(member) for member in response["members"]]


def _read_member(member: Mapping[str, Any]) -> ListedMember:
    return ListedMember(
        id=str(member["ID"]),
        peer_url=member["peerURLs"][0],
        name=member.get("name", ""),
        client_url=next(iter(member.get("clientURLs", ())), ""),
        is_learner=bool(member.get("isLearner")),
    )


async def unreachable(urls: Mapping[str, str]) -> list[str]:
    """Return the keys of the URLs that accept no connection. A member without a quorum may not respond to a probe."""
    unreachable_keys = set(urls)

    async def connect(key: str) -> None:
        with trio.move_on_after(CONNECT_TIMEOUT_S), suppress(OSError):
            socket, _ = await open_stream(urls[key].replace("https:", "http:"), None)
            unreachable_keys.remove(key)
            await socket.aclose()

    async with trio.open_nursery() as nursery:
        for key in urls:
            nursery.start_soon(connect, key)
    return sorted(unreachable_keys)


async def require_quorum(etcd: EtcdClient) -> None:
    """Raise EtcdError unless the member has a quorum and has applied all committed changes."""
    await etcd.call("/v3/kv/range", {"key": b"\0"})


async def list_members(etcd: EtcdClient) -> list[ListedMember]:
    """Return the current member list. Raises EtcdError if there is no quorum."""
    await require_quorum(etcd)  # etcd 3.4 lists members without checking that it is up to date.
    return await list_members_unconfirmed(etcd)


async def list_members_unconfirmed(etcd: EtcdClient) -> list[ListedMember]:
    """Return the member list, which is current only if a key has just been read. May raise EtcdError."""
    return read_members(await etcd.call("/v3/cluster/member/list", {}))


async def list_alarms(etcd: EtcdClient) -> list[Body]:
    """Return the active alarms. May raise EtcdError."""
    response = await etcd.call("/v3/maintenance/alarm", {"action": "GET"})
    return list(response.get("alarms", ()))


async def transfer_leadership(locator: ManagedLocator, leader: ListedMember, target_id: str) -> None:
    """Request that the leader hand over to another member. May raise EtcdError."""
    async with locator.member_client(leader.client_url) as etcd:
        await etcd.call("/v3/maintenance/transfer-leadership", {"targetID": target_id})


async def mark_retiring(etcd: EtcdClient, member_id: str) -> None:
    """Request the replacement of a member. The request expires unless it is repeated. May raise EtcdError."""
    lease = (await etcd.call("/v3/lease/grant", {"TTL": str(RETIRING_TTL_S)}))["ID"]
    await etcd.call("/v3/kv/put", {"key": RETIRING + member_id.encode(), "lease": lease})


async def retiring_members(etcd: EtcdClient) -> set[str]:
    """Return the IDs of the members that are marked as retiring. May raise EtcdError."""
    response = await etcd.call("/v3/kv/range", {"key": RETIRING, "range_end": after_prefix(RETIRING)})
    return {data(row, "key").removeprefix(RETIRING).decode() for row in response.get("kvs", ())}
