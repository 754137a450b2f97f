"""The container networks of hosts that join with default settings."""

from ipaddress import IPv4Network, collapse_addresses

import pytest

from node.base.errors import Busy
from node.peers.joining.address_plan import COMMON_NETWORKS, DEFAULT_RANGE, NEW_CLUSTER_POOL, free_pool


@pytest.mark.parametrize(("like", "in_default_range"), [(NEW_CLUSTER_POOL, 63), ("10.77.1.0/24", 255)])
def test_thousand_hosts_get_separate_pools_beside_a_site_network(like, in_default_range):
    taken = [IPv4Network("10.76.0.0/16")]
    for count in range(1000):
        pool = IPv4Network(free_pool(like, map(str, taken)))
        assert pool.prefixlen == IPv4Network(like).prefixlen
        assert pool.subnet_of(DEFAULT_RANGE) == (count < in_default_range)
        assert not any(map(pool.overlaps, [*taken, *map(IPv4Network, COMMON_NETWORKS)]))
        taken = list(collapse_addresses([*taken, pool]))


def test_search_does_not_extend_into_public_addresses():
    with pytest.raises(Busy, match=r"192\.168\.0\.0/16"):
        free_pool("192.168.5.0/24", ["192.168.0.0/16"])
