"""Compute the pairs of addresses that the firewall keeps apart on this node (see scheduler/services/segments.py)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import product

from node.network.container_network import ContainerNetwork
from scheduler.model.job import JobSpec
from scheduler.scheduler import Scheduler
from scheduler.services.segments import are_separated, is_restricted


def restricted_owners(machine: Scheduler) -> set[str]:
    """Return the owners whose services have networks or are isolated."""
    services = machine.service_definitions()
    return {each.owner for each in services if any(is_restricted(version.spec) for version in each.versions)}


def separated_pairs(
    machine: Scheduler, network: ContainerNetwork, addresses: Mapping[str, str]
) -> frozenset[tuple[str, str]]:
    """Return the (source, destination) pairs to block, of which at least one is a local container.

    `addresses` has the virtual address of each service.
    """
    pairs = set[tuple[str, str]]()
    for owner in restricted_owners(machine):
        allocations = (each for each in machine.allocations() if each.owner == owner)
        local = [(each.spec, network.endpoint_of(str(each.id)).addresses) for each in allocations]
        others = [*local, *_services(machine, owner, addresses, routed=network.routed)] if local else []
        for (spec, own), (other, theirs) in product(local, others):
            if own != theirs and are_separated(spec, other):
                same_family = [(one, two) for one, two in product(own, theirs) if (":" in one) == (":" in two)]
                pairs.update(same_family, (each[::-1] for each in same_family))
    return frozenset(pairs)


def _services(
    machine: Scheduler, owner: str, addresses: Mapping[str, str], *, routed: bool
) -> Iterator[tuple[JobSpec, tuple[str, ...]]]:
    """Yield an owner's services with their virtual addresses, and the instances that are reachable on other nodes."""
    for service in machine.service_definitions(owner):
        current = service.spec_of(service.version) or service.versions[-1].spec
        if service.key in addresses:
            yield current, (addresses[service.key],)
        for node, instance in machine.instances_of(service.key) if routed else ():
            if node != machine.node:
                yield service.spec_of(instance.version) or current, instance.addresses
