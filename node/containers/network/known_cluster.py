"""Saves what was last heard of the cluster's network: the pools and addresses of nodes, where services' ports and
addresses lead.

Containers outlive their agent. A new agent that had to hear of the other nodes first would load rules without them, and
packets from containers to other nodes would leave with this host's address, which others trust.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TypeVar

import msgspec

from node.containers.network.pools import PortKey
from node.containers.network.services.service_addresses import AddressRoutes
from node.containers.network.services.service_ports import Routes, ServiceRoute

FILE, ROUTES_FILE, ADDRESSES_FILE = "cluster", "services", "addresses"
"""They lie beside the containers' records, whose names end in .json."""
T = TypeVar("T")


class KnownCluster(msgspec.Struct, frozen=True):
    """Pools as networks, hosts as addresses, of both versions."""

    pools: frozenset[str] = frozenset()
    hosts: frozenset[str] = frozenset()


def read(directory: Path) -> tuple[KnownCluster, Routes, AddressRoutes]:
    """Return the cluster, and where services' published ports and addresses led; nothing of what can't be read."""
    routes = _load(directory / ROUTES_FILE, list[tuple[PortKey, ServiceRoute]])
    addresses = _load(directory / ADDRESSES_FILE, AddressRoutes)
    return _load(directory / FILE, KnownCluster) or KnownCluster(), dict(routes or ()), addresses or {}


def _load(path: Path, type_: type[T]) -> T | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=type_)
    except (FileNotFoundError, msgspec.MsgspecError):
        return None


def write(directory: Path, known: KnownCluster) -> None:
    """Replace the file in one step. It is not synced, because containers end with the host. Raises OSError."""
    _replace(directory, FILE, msgspec.json.encode(known))


def write_services(directory: Path, routes: Routes, addresses: AddressRoutes) -> None:
    """Replace both, each in one step, likewise. Raises OSError."""
    _replace(directory, ROUTES_FILE, msgspec.json.encode(list(routes.items())))
    _replace(directory, ADDRESSES_FILE, msgspec.json.encode(addresses))


def _replace(directory: Path, name: str, content: bytes) -> None:
    scratch = directory / f"{name}.tmp"
    scratch.write_bytes(content)
    os.replace(scratch, directory / name)
