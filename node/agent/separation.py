"""Compute the pairs of addresses that the firewall keeps apart on this node (see scheduler/services/segments.py)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import product

from node.network.container_network import ContainerNetwork
from scheduler.model.job import JobSpec
from scheduler.model.task import Allocation, AllocationId
from scheduler.scheduler import Scheduler
from scheduler.services.segments import are_separated, is_restricted

_Member = tuple[JobSpec, Iterable[str]]
"""The spec and the addresses of a container or a service."""


class Separation:
    """Maintains the blocked (source, destination) pairs, of which at least one address is a local container's.

    The containers come from the network's own records, so the way in which a task was started does not matter.
    """

    def __init__(self, machine: Scheduler, network: ContainerNetwork) -> None:
        self._machine = machine
        self._network = network
        self._owners: set[str] | None = None
        network.before_start = self._separate_new

    def on_service_changed(self) -> None:
        self._owners = None

    def _restricted_owners(self) -> set[str]:
        """Return the owners whose services or local tasks have networks or are isolated."""
        if self._owners is None:
            self._owners = {task.owner for task in self._machine.allocations() if is_restricted(task.spec)}
            for service in self._machine.service_definitions():
                if any(is_restricted(version.spec) for version in service.versions):
                    self._owners.add(service.owner)
        return self._owners

    def update(self) -> None:
        """Replace all pairs. The instances of all services must be known. Raises NetworkError on failure."""
        pairs = frozenset(pair for owner in self._restricted_owners() for pair in self._pairs(owner))
        self._network.update_separation(pairs)

    def _separate_new(self, allocation: Allocation) -> None:
        """Add the pairs of new containers. None is removed, because a restarted agent may still lack instances."""
        owners = self._restricted_owners()
        if is_restricted(allocation.spec):
            owners.add(allocation.owner)
        if allocation.owner in owners:
            self._network.update_separation(self._network.separated.union(self._pairs(allocation.owner)))

    def _pairs(self, owner: str) -> Iterator[tuple[str, str]]:
        local_members = _merge_equivalent(self._containers(owner))
        if not local_members:
            return
        all_members = _merge_equivalent([*local_members, *self._services(owner)])
        for (spec, addresses), (other_spec, other_addresses) in product(local_members, all_members):
            if not are_separated(spec, other_spec):
                continue
            for address, other_address in product(addresses, other_addresses):
                is_same_ip_version = (":" in address) == (":" in other_address)
                if address != other_address and is_same_ip_version:
                    yield address, other_address
                    yield other_address, address

    def _containers(self, owner: str) -> Iterator[_Member]:
        for attachment in self._network.attachments().values():
            if attachment.owner != owner:
                continue
            for name in attachment.containers:
                spec = self._machine.local_spec(AllocationId.parse(name))
                if spec is not None:
                    yield spec, attachment.addresses

    def _services(self, owner: str) -> Iterator[_Member]:
        """Yield an owner's services with their virtual addresses, and the instances reachable on other nodes."""
        for service in self._machine.service_definitions(owner):
            current_spec = service.spec_of(service.version) or service.versions[-1].spec
            yield current_spec, (self._network.service_addresses.address_of(service.key),)
            if not self._network.routed:
                continue
            for node, instance in self._machine.last_known_instances(service.key):
                if node != self._machine.node:
                    yield service.spec_of(instance.version) or current_spec, instance.addresses


def _merge_equivalent(members: Iterable[_Member]) -> list[_Member]:
    """Merge members with the same rules, so that the many containers of an array need only one comparison."""
    groups: dict[object, tuple[JobSpec, set[str]]] = {}
    for spec, addresses in members:
        key = spec.project, spec.networking.segments, spec.networking.isolated
        _, merged = groups.setdefault(key, (spec, set()))
        merged.update(addresses)
    return list(groups.values())
