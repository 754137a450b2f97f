"""Persist the last known state of the cluster's network: node pools, node addresses, instances and routes.

Containers outlive their agent. Without this state, a restarted agent would load rules that omit the other nodes until
gossip converges. Packets from containers to other nodes would then leave with this host's address, which other nodes
trust.
"""

import os
from contextlib import suppress
from pathlib import Path

import msgspec

from cluster.host_access import Uids
from node.host.durable_file import sync_directory, write_durably
from node.network.pools import PortKey
from node.network.remote.status import NetworkStatus
from node.network.rules import IngressAccess
from node.network.separation_rules import Members, Pairs, from_pairs, to_pairs
from node.network.services.service_addresses import AddressRoutes
from node.network.services.service_ports import Backend, Routes, ServiceRoute
from scheduler.model.messages import NodeInstances
from scheduler.services.segments import Access

FILE = "cluster"
ROUTES_FILE = "services"
ADDRESSES_FILE = "addresses"
SEPARATION_FILE = "separation"
"""These files share a directory with the containers' records, whose names end in .json."""
INGRESS_FILE = "ingress"
STATUSES_FILE = "statuses"
INSTANCES_FILE = "instances"
DRAINING_FILE = "draining"
UIDS_FILE = "uids"


class KnownCluster(msgspec.Struct, frozen=True):
    """The cluster's container pools and host addresses, both IPv4 and IPv6."""

    pools: frozenset[str] = frozenset()
    hosts: frozenset[str] = frozenset()


def read(directory: Path) -> tuple[KnownCluster, Routes, AddressRoutes]:
    """Load the saved cluster state, port routes and address routes. A missing or corrupt file counts as empty."""
    routes = _load(directory / ROUTES_FILE, list[tuple[PortKey, ServiceRoute]])
    addresses = _load(directory / ADDRESSES_FILE, AddressRoutes)
    return _load(directory / FILE, KnownCluster) or KnownCluster(), dict(routes or ()), addresses or {}


def _load[T](path: Path, type_: type[T]) -> T | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=type_)
    except FileNotFoundError, msgspec.MsgspecError:
        return None


def write(directory: Path, known: KnownCluster) -> None:
    """Save the cluster state atomically. Raises OSError on failure.

    The file is not synced, because containers do not survive a host crash either.
    """
    _replace(directory, FILE, msgspec.json.encode(known))


def write_services(directory: Path, routes: Routes, addresses: AddressRoutes) -> None:
    """Save the port routes and address routes, each atomically and without syncing. Raises OSError on failure."""
    _replace(directory, ROUTES_FILE, msgspec.json.encode(list(routes.items())))
    _replace(directory, ADDRESSES_FILE, msgspec.json.encode(addresses))


def read_draining(directory: Path) -> frozenset[Backend]:
    return _load(directory / DRAINING_FILE, frozenset[Backend]) or frozenset()


def write_draining(directory: Path, backends: frozenset[Backend]) -> None:
    _replace(directory, DRAINING_FILE, msgspec.json.encode(backends))


def read_separation(directory: Path) -> Members:
    path = directory / SEPARATION_FILE
    return dict(_load(path, list[tuple[tuple[str, str], Access]]) or ()) or from_pairs(_load(path, Pairs) or Pairs())


def write_separation(directory: Path, members: Members, *, as_pairs: bool) -> None:
    """Save the access of the separated addresses. Release 0.10 can read only pairs. Raises OSError on failure."""
    _replace(directory, SEPARATION_FILE, msgspec.json.encode([*(to_pairs(members) if as_pairs else members.items())]))


def read_ingress(directory: Path) -> IngressAccess:
    return _load(directory / INGRESS_FILE, IngressAccess) or IngressAccess()


def write_ingress(directory: Path, access: IngressAccess) -> None:
    _replace(directory, INGRESS_FILE, msgspec.json.encode(access))


def read_uids(directory: Path) -> Uids:
    return _load(directory / UIDS_FILE, dict[str, tuple[int, ...]]) or {}


def write_uids(directory: Path, uids: Uids) -> None:
    _replace(directory, UIDS_FILE, msgspec.json.encode({owner: ids for owner, ids in uids.items() if ids}))


def read_statuses(directory: Path) -> dict[str, NetworkStatus]:
    return _load(directory / STATUSES_FILE, dict[str, NetworkStatus]) or {}


def write_statuses(directory: Path, statuses: dict[str, NetworkStatus]) -> None:
    """Save the statuses durably, because a silent node must still be fenced after a power cut. Raises OSError."""
    write_durably(directory / STATUSES_FILE, msgspec.json.encode(statuses))


def read_instances(directory: Path) -> list[tuple[str, NodeInstances]]:
    """Load the nodes' last announcements."""
    return _load(directory / INSTANCES_FILE, list[tuple[str, NodeInstances]]) or []


def write_instances(directory: Path, announcements: list[tuple[str, NodeInstances]]) -> None:
    _replace(directory, INSTANCES_FILE, msgspec.json.encode(announcements))


def sync_routes(directory: Path) -> None:
    """Make the saved routes and instances durable, so that no older ones return after a power cut. Raises OSError."""
    for name in (ROUTES_FILE, ADDRESSES_FILE, INSTANCES_FILE):
        with suppress(FileNotFoundError), (directory / name).open("rb") as file:
            os.fsync(file.fileno())
    sync_directory(directory)


def _replace(directory: Path, name: str, content: bytes) -> None:
    scratch = directory / f"{name}.tmp"
    scratch.write_bytes(content)
    os.replace(scratch, directory / name)
