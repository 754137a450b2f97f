"""Track the local addresses and host ports to which other nodes may still route a service.

A node keeps its routes while its agent is stopped or unreachable. An instance's address or host port therefore stays
*fenced* after the instance exits, until every host has confirmed that it has no such route. A fenced port is reserved
for its service. Addresses are too scarce for that, so the firewall blocks the unconfirmed hosts instead.

The caller must store `state` durably before an instance starts, because the other nodes' routes outlast a reboot.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

import msgspec

Target = str | tuple[str, int]
"""A container's address, or a protocol and a host port."""
SEVERAL = ""
"""The purpose of a target that has had several. No instance may then inherit its routes."""


class Fence(NamedTuple):
    purpose: str
    """Identifies the routes that may lead to the target, such as those of one service."""
    version: int


class FenceState(msgspec.Struct):
    """The stored form of `BackendFences`."""

    held: dict[str, dict[Target, str]] = {}
    """The targets of each local instance, with their purposes."""
    fences: dict[Target, Fence] = {}
    version: int = 0
    confirmed: dict[str, int] = {}
    """For each host, the version up to which it routes to no fenced target."""
    can_confirm: bool = False
    """Whether all agents can confirm. Until then, the fence of an address would cut off its next container."""
    next_port: int = 0
    """The position in the range of picked ports at which the next agent continues."""


class BackendFences:
    def __init__(self, state: FenceState, containers: Collection[str]) -> None:
        """Continue from a stored state, and release the targets of the instances that are not in `containers`."""
        self.state = state
        for name in [name for name in state.held if name not in containers]:
            self.release(name)

    def hold(self, name: str, purposes: Mapping[Target, str]) -> None:
        """Record an instance's targets. Old routes with the same purpose may lead to it.

        An exited instance gives up its ports before it is removed, so the next agent can find it with fewer targets.
        """
        for target, purpose in self.state.held.get(name, {}).items():
            if target not in purposes:
                self._fence(target, purpose)
        self.state.held[name] = dict(purposes)
        for target, purpose in purposes.items():
            fence = self.state.fences.get(target)
            if fence is not None and fence.purpose == purpose:
                del self.state.fences[target]

    def release(self, name: str) -> None:
        """Fence the targets of an instance that has exited. Unknown names are ignored."""
        for target, purpose in self.state.held.pop(name, {}).items():
            self._fence(target, purpose)

    def _fence(self, target: Target, purpose: str) -> None:
        state = self.state
        if state.can_confirm or not isinstance(target, str):
            state.version += 1
            state.fences[target] = Fence(SEVERAL if target in state.fences else purpose, state.version)

    def reserved_ports(self) -> dict[tuple[str, int], str]:
        """Return the fenced ports with their purposes."""
        return {target: fence.purpose for target, fence in self.state.fences.items() if not isinstance(target, str)}

    def stale_addresses(self, host: str) -> list[str]:
        """Return the fenced addresses to which a host may still route."""
        confirmed = self.state.confirmed.get(host, 0)
        fences = self.state.fences.items()
        return [target for target, fence in fences if isinstance(target, str) and fence.version > confirmed]

    def unconfirmed(self, hosts: Iterable[str]) -> list[str]:
        """Return the hosts that may route to a fenced target, starting with the one that is furthest behind."""
        latest = max((fence.version for fence in self.state.fences.values()), default=0)
        versions = {host: self.state.confirmed.get(host, 0) for host in hosts}
        return sorted((host for host in versions if versions[host] < latest), key=versions.__getitem__)

    def on_routes(self, host: str, version: int, routes: Iterable[tuple[Target, str]]) -> None:
        """Handle the targets and purposes that a host has reported. `version` is the one at the time of the request."""
        current = {route for purposes in self.state.held.values() for route in purposes.items()}
        if not any(target in self.state.fences and (target, purpose) not in current for target, purpose in routes):
            self.state.confirmed[host] = max(version, self.state.confirmed.get(host, 0))

    def lift(self, hosts: Iterable[str]) -> bool:
        """Lift the fences that all these hosts have confirmed. Return whether there were any."""
        state = self.state
        state.confirmed = {host: state.confirmed.get(host, 0) for host in hosts}
        confirmed = min(state.confirmed.values(), default=state.version)
        count = len(state.fences)
        state.fences = {target: fence for target, fence in state.fences.items() if fence.version > confirmed}
        return len(state.fences) < count
