"""Identify a host by a random ID in its data directory, which survives changes of its name and its address.

A reinstalled host gets a new ID. Two running hosts with the same ID are copies of one disk.
"""

import secrets
from contextlib import suppress
from pathlib import Path

import trio

from cluster.hosts import Host
from cluster.store.quorum import Read
from node.base import logs
from node.base.errors import IdentityTaken
from node.config.addresses import join_address
from node.driver.host_list import HOSTS, HostList
from node.host.durable_file import write_durably
from node.peers.gossip import HOST_ID_KEY, GossipService
from node.store.authority import Quorum
from scheduler.core.clock import format_time

ID_BYTES = 8
REMOVAL_CHECK_TIMEOUT_S = 3.0

log = logs.get("agent")


def read_host_id(path: Path) -> bytes | None:
    """Return the stored ID, or None if there is no valid one."""
    with suppress(OSError):
        stored = path.read_bytes().strip()
        return stored if len(stored) == 2 * ID_BYTES and stored.isalnum() else None
    return None


def ensure_host_id(path: Path) -> bytes | None:
    """Return the stored ID, and create one if necessary. Return None if it cannot be stored. This call blocks."""
    if read_host_id(path) is None:
        try:
            write_durably(path, f"{secrets.token_hex(ID_BYTES)}\n".encode())
        except OSError as error:
            log.warning("cannot store this host's ID; the agent will retry at its next start", why=str(error))
    return read_host_id(path)


async def refuse_copy_of_running_host(path: Path, gossip: GossipService) -> None:
    """Raise IdentityTaken if a running node has the ID in `path`. `gossip` is used only for queries.

    Call this before the etcd member starts. Two members with one identity could vote twice in an election, and the copy
    could take the original's ledger.
    """
    host_id = read_host_id(path)
    former_name, _ = gossip.last_start()
    if host_id is None or not former_name:
        return
    if not gossip.moved and former_name == gossip.settings.name:
        return
    peer_view = await gossip.query_name(former_name)
    if peer_view.alive_at is not None and peer_view.state.get(HOST_ID_KEY) == host_id:
        raise IdentityTaken(
            "node.data_dir",
            str(path.parent),
            f"It is a copy of the data directory of node {former_name}, which is running at "
            f"{join_address(*peer_view.alive_at)}. Give this node an empty directory.",
        )


async def refuse_removed_host(path: Path, name: str, host_id: str, hosts: HostList) -> None:
    """Raise IdentityTaken as soon as this node receives the record of its own final removal."""
    record = await hosts.wait_until_excluded(name, host_id)
    raise _removal_error(path, name, record)


async def refuse_host_removed_in_etcd(path: Path, name: str, etcd: Quorum) -> None:
    """Raise IdentityTaken if etcd has the record of this host's final removal. This call closes `etcd`.

    Call this before opening the ledger, which stops the host's failover agent. If etcd does not respond,
    `refuse_removed_host` stops the agent later.
    """
    host_id = read_host_id(path)
    if host_id is None or not etcd.is_enabled:
        return
    stored = None
    try:
        with trio.move_on_after(REMOVAL_CHECK_TIMEOUT_S):
            result = await etcd.execute(Read((HOSTS.key(name),)))
            stored = result.records[0] if result.records else None
    finally:
        with trio.CancelScope(shield=True):
            await etcd.close()
    try:
        record = HOSTS.decode(stored) if stored is not None else None
    except ValueError as error:
        log.warning("cannot check whether this host was removed, because its record is invalid", why=str(error))
        return
    if record is not None and record.excludes(host_id.decode()):
        raise _removal_error(path, name, record)


def _removal_error(path: Path, name: str, record: Host) -> IdentityTaken:
    return IdentityTaken(
        "node.name",
        name,
        f"This host was removed from the cluster on {format_time(record.since_unix_s)}. Run "
        f"`fofoca node shutdown --for-good` to stop its containers, or delete {path} to add it as a new host.",
    )
