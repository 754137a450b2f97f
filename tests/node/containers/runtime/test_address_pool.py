"""Tests for address and port pools.

Each address or port has one holder, and a released address cools down before reuse.
"""

import pytest

from node.network.bridges import NetworkError, PoolExhausted, ensure_bridge, mac_address
from node.network.pools import QUARANTINE_MIN_S, QUARANTINE_S, AddressPool, AddressRange, PortPool

POOL = AddressRange.parse("10.77.1.0/29", "fd77::/64")


def test_each_holder_gets_unique_address_other_than_bridge_address() -> None:
    pool = AddressPool(POOL, {}, {})
    taken = [pool.allocate(f"c{number}", 0.0) for number in range(5)]
    assert sorted(taken) == [f"10.77.1.{last}" for last in range(2, 7)]
    assert pool.allocate("c3", 0.0) == taken[3]
    with pytest.raises(NetworkError, match=r"No address is free in 10.77.1.0/29: 5 are in use"):
        pool.allocate("c5", 0.0)


def test_address_held_before_restart_is_not_reassigned() -> None:
    pool = AddressPool(POOL, {"a": "10.77.1.2"}, {})
    assert pool.allocate("a", 0.0) == "10.77.1.2"
    assert pool.allocate("b", 0.0) == "10.77.1.3"


def test_released_address_cools_down_and_is_reused_last() -> None:
    pool = AddressPool(POOL, {}, {})
    first = pool.allocate("a", 0.0)
    assert pool.release("a", 0.0) == first
    assert pool.release("a", 0.0) is None
    assert first not in [pool.allocate(f"b{number}", 1.0) for number in range(4)]
    with pytest.raises(NetworkError, match="1 will be available again in a few seconds"):
        pool.allocate("c", QUARANTINE_MIN_S - 0.1)
    pool.release("b1", 1.0)
    assert pool.allocate("c", QUARANTINE_S) == first


def test_exhausted_pool_shortens_cooldown_starting_with_oldest_address() -> None:
    """A cooldown of ten seconds for each of 253 addresses would limit any node to 25 tasks per second."""
    pool = AddressPool(POOL, {}, {})
    taken = [pool.allocate(f"a{number}", 0.0) for number in range(5)]
    for number in (3, 1):
        pool.release(f"a{number}", 4.0 - number)
    with pytest.raises(NetworkError, match="2 will be available again"):
        pool.allocate("b", 1.0 + QUARANTINE_MIN_S - 0.1)
    assert pool.allocate("b", 1.0 + QUARANTINE_MIN_S) == taken[3]
    with pytest.raises(NetworkError, match="1 will be available again"):
        pool.allocate("c", 3.0 + QUARANTINE_MIN_S - 0.1)


def test_cooldown_continues_after_restart() -> None:
    pool = AddressPool(AddressRange.parse("10.77.1.0/30"), {}, {"10.77.1.2": QUARANTINE_S})
    with pytest.raises(NetworkError):
        pool.allocate("a", QUARANTINE_MIN_S - 0.1)
    assert pool.allocate("a", QUARANTINE_MIN_S) == "10.77.1.2"


def test_ipv6_address_has_same_offset_in_its_pool() -> None:
    assert (POOL.gateway6, POOL.address6("10.77.1.5")) == ("fd77::1", "fd77::5")
    assert AddressRange.parse("10.77.1.0/29").address6("10.77.1.5") == ""


@pytest.mark.parametrize(
    ("four", "six"),
    [("", ""), ("10.77.1.1/24", ""), ("10.77.1.0/31", ""), ("fd00::/64", ""), ("10.0.0.0/8", "fd::/120")],
)
def test_invalid_pool_is_rejected(four: str, six: str) -> None:
    with pytest.raises(NetworkError, match="address pool"):
        AddressRange.parse(four, six)


def test_host_port_has_one_holder_per_protocol() -> None:
    ports = PortPool(range(1024, 2048), range(2000, 2002), [("tcp", 1500)])
    assert ports.allocate("udp", 1500) == 1500
    for wanted, reason in ((1500, "is in use by another task"), (80, "allows only ports 1024 to 2047")):
        with pytest.raises(NetworkError, match=reason):
            ports.allocate("tcp", wanted)
    with pytest.raises(NetworkError, match="is in use by a program on this node's host") as host_conflict:
        ports.allocate("tcp", 1600, in_use=[("tcp", 1600)])
    assert not isinstance(host_conflict.value, PoolExhausted), "that is no matter of waiting"
    assert [ports.allocate("tcp", 0), ports.allocate("tcp", 0)] == [2000, 2001]
    with pytest.raises(NetworkError, match="No tcp port in the range 2000 to 2001 is free"):
        ports.allocate("tcp", 0)
    ports.release([("tcp", 2000)])
    assert ports.allocate("tcp", 0) == 2000


def test_mac_addresses_are_local_unicast_and_stable() -> None:
    assert mac_address("a") == mac_address("a") != mac_address("b")
    assert mac_address("a").startswith("02:")


def test_non_bridge_interface_is_rejected() -> None:
    with pytest.raises(NetworkError, match="lo is not a bridge"):
        ensure_bridge("lo", "10.0.0.1/24")
