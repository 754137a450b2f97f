"""The default of `node.address` when the agent listens on all addresses."""

import pytest

from node.base.errors import InvalidConfig
from node.config.agent import AgentConfig, from_tables
from node.config.node_address import with_node_address


def config(host: str, *seeds: str, **node: str) -> AgentConfig:
    return from_tables({"node": node, "gossip": {"host": host}, "cluster": {"key_file": "/key", "seeds": list(seeds)}})


def test_address_comes_from_the_route_to_the_first_usable_seed() -> None:
    assert with_node_address(config("0.0.0.0", "[::1]:7946", "127.0.0.1:7946")).node.address == "127.0.0.1"


def test_explicit_addresses_are_unchanged() -> None:
    for given in (config("10.0.0.1"), config("0.0.0.0", address="10.0.0.1")):
        assert with_node_address(given) == given


def test_error_without_seeds_names_the_setting() -> None:
    with pytest.raises(InvalidConfig, match=r"node\.address.*cluster\.seeds is empty"):
        with_node_address(config("0.0.0.0"))
