"""Choose the container network of a new host."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import IPv4Network

from node.base.errors import Busy

NEW_CLUSTER_POOL = "10.77.0.0/22"
"""The model for a new cluster's pools. Its 1,021 container addresses match the 1,023 ports of a bridge."""
DEFAULT_RANGE = IPv4Network("10.77.0.0/16")
NEAR_BITS = 8
FAR_BITS = 11
"""Enough for 1,000 hosts, even if other networks take half of the range."""
PREFIX_MIN = 8
COMMON_NETWORKS = ("10.78.0.0/23", "10.88.0.0/15", "10.96.0.0/12", "172.17.0.0/16")
"""The defaults of labs, Podman, Kubernetes and Docker, which a host may begin to use later."""


def free_pool(like: str, taken: Iterable[str]) -> str:
    """Return a network near `like` and of the same size that overlaps none of `taken`. Raises Busy if none is free."""
    model = IPv4Network(like, strict=False)
    excluded = list(_networks(taken))
    preferred_range = model.supernet(new_prefix=max(model.prefixlen - NEAR_BITS, PREFIX_MIN))
    if model.subnet_of(DEFAULT_RANGE) and DEFAULT_RANGE.subnet_of(preferred_range):
        preferred_range = DEFAULT_RANGE
    # The first pool of the default range belongs to hosts that have no configuration.
    excluded.append(IPv4Network((preferred_range.network_address, model.prefixlen)))
    search_range = preferred_range
    while (pool := _first_free(search_range, model.prefixlen, excluded)) is None:
        if (
            search_range.prefixlen <= max(model.prefixlen - FAR_BITS, PREFIX_MIN)
            or not search_range.supernet().is_private
        ):
            raise Busy(f"No container network is free in {search_range}. Choose one with --network.")
        if search_range == preferred_range:
            excluded += _networks(COMMON_NETWORKS)
        search_range = search_range.supernet()
    return str(pool)


def _first_free(search_range: IPv4Network, prefix: int, excluded: list[IPv4Network]) -> IPv4Network | None:
    size = 1 << (32 - prefix)
    start = int(search_range.network_address)
    for first, last in sorted((int(network.network_address), int(network.broadcast_address)) for network in excluded):
        if first < start + size and last >= start:
            start = (last // size + 1) * size  # the next aligned address after the overlap
    if start < int(search_range.broadcast_address):
        return IPv4Network((start, prefix))
    return None


def _networks(texts: Iterable[str]) -> Iterator[IPv4Network]:
    for text in texts:
        with suppress(ValueError):  # IPv6 cannot conflict.
            yield IPv4Network(text, strict=False)
