"""Determines a node's own address and address pool from a configuration that all nodes can share."""

import socket
from dataclasses import replace
from ipaddress import ip_address

from node.base.errors import InvalidConfig
from node.config.addresses import is_loopback, split_address
from node.config.agent import AgentConfig

WILDCARD_FAMILIES = {"0.0.0.0": socket.AF_INET, "::": socket.AF_INET6}  # noqa: S104 (only compared)


def with_node_address(config: AgentConfig) -> AgentConfig:
    """Return the configuration with `node.address` set, if it is unset and `gossip.host` is a wildcard.

    The address is the source address of the route to the first usable seed. A loopback address is the last choice,
    because a host's own name often resolves to one. No packet is sent to a seed. Raises InvalidConfig.
    """
    family = WILDCARD_FAMILIES.get(config.gossip.host)
    if config.node.address or family is None:
        return config
    address = ""
    failure = "cluster.seeds is empty"
    for seed in config.cluster.seeds:
        try:
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect(split_address("cluster.seeds", seed))
                address = probe.getsockname()[0]
        except OSError as error:
            failure = f"there is no route to the seed {seed} ({error.strerror})"
            continue
        if not is_loopback(address):
            break
    if not address:
        reason = f"gossip.host is {config.gossip.host} and {failure}"
        raise InvalidConfig(
            "node.address", "", f"Set the address at which other nodes reach this node, because {reason}."
        )
    return replace(config, node=replace(config.node, address=address))


def with_own_pool(config: AgentConfig) -> AgentConfig:
    """Return the configuration with this node's part of `runtime.address_pool_range`, if that is set.

    The pool depends only on the node's address. Nodes that boot together therefore need no agreement, and a diskless
    node gets the same pool after a reboot. Raises InvalidConfig.
    """
    if config.runtime.address_pool_range is None:
        return config
    address = with_node_address(config).node.address or config.gossip.host
    try:
        number = int(ip_address(address))
    except ValueError:
        raise InvalidConfig("node.address", address, "runtime.address_pool_range requires an IP address.") from None
    return replace(config, runtime=replace(config.runtime, address_pool=config.runtime.pool_for(number)))
