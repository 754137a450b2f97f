"""Collect the addresses that the firewall keeps apart on this node (see scheduler/services/segments.py)."""

from collections.abc import Iterable, Iterator

from node.network.container_network import ContainerNetwork
from node.network.separation_rules import Members
from scheduler.model.job import JobSpec
from scheduler.model.task import Allocation, AllocationId
from scheduler.scheduler import Scheduler
from scheduler.services.segments import CLOSED, Access, access_of, is_restricted

_Member = tuple[JobSpec, Iterable[str]]
"""The spec and the addresses of a container or a service."""


class Separation:
    """Maintains the access of the local containers, and of the services of their owners.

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
            services = self._machine.service_definitions()
            self._owners |= {each.owner for each in services for stored in each.versions if is_restricted(stored.spec)}
        return self._owners

    def update(self) -> None:
        """Replace all members. The instances of all services must be known. Raises NetworkError on failure."""
        self._apply(
            {key: access for owner in self._restricted_owners() for key, access in self._members(owner).items()}
        )

    def _separate_new(self, allocation: Allocation) -> None:
        """Add or replace the owner's members. None is removed, because a restarted agent may still lack instances."""
        owners = self._restricted_owners()
        if is_restricted(allocation.spec):
            owners.add(allocation.owner)
        if allocation.owner in owners:
            self._apply(self._network.separated | self._members(allocation.owner))

    def _apply(self, members: Members) -> None:
        self._network.update_separation(members, save_as_pairs=not self._machine.version.allows(11))

    def _members(self, owner: str) -> Members:
        """Return an owner's members. A local container overrides an outdated announcement of its address."""
        local = _by_address(self._containers(owner))
        accesses = _by_address(self._services(owner)) | local if local else {}
        return {(owner, address): access for address, access in accesses.items()}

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


def _by_address(members: Iterable[_Member]) -> dict[str, Access]:
    """Return the access of each address. An address with conflicting specs is closed, since either may be outdated."""
    accesses: dict[str, Access] = {}
    for spec, addresses in members:
        access = access_of(spec)
        for address in addresses:
            if accesses.setdefault(address, access) != access:
                accesses[address] = CLOSED
    return accesses
