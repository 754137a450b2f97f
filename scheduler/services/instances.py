"""The table of all services' instances, as their nodes report them. Names and published ports lead to these.

Every node has this whole table, so requests find an instance even when other nodes are away. Instances on failed hosts
don't count until the host is back. Where no instance is ready, those that are leaving still answer; else, as
in Docker, those whose checks only report: a check may ask for its service by name, or need others that do.
"""

from __future__ import annotations

from collections.abc import Iterator

from scheduler.core.effects import Effects
from scheduler.model.messages import NodeInstances, NodeInstancesAck
from scheduler.model.service import Instance, InstanceState
from scheduler.model.task import AllocationId
from scheduler.placement.node import Membership
from scheduler.settings.shared import Component, Shared

SETTLE_MIN_S, SETTLE_MAX_S = 2.0, 10.0
"""So long after its start a node may not have heard of all instances: until it has, it changes no way to them."""
WARM_UP_S = 2.0
"""So long an instance without a check has to run until it is believed to serve: it may not listen yet."""
GONE = (Membership.FAILED, Membership.UNHEARD)


class InstanceTable(Component):
    """One node's table. `changed`: keys of the services whose instances changed since the reader emptied it."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._announcements: dict[str, dict[str, NodeInstances]] = {}
        self._synced_nodes: set[str] = set()
        self.started_s = 0.0
        self.settled = False
        self.changed: dict[str, None] = {}
        self._warming_up: dict[AllocationId, str] = {}
        """Instances in this time, with their services."""
        self._timers.handle(instance_steady=self._on_steady)

    def start(self, now: float) -> None:
        """The node starts: others will tell what they have."""
        self.started_s = now
        self._timers.set(("instances_settled", None), now + SETTLE_MIN_S)

    def on_settled_timer(self, now: float, peers: list[str]) -> None:
        """Whether all others have told what they have, or have had the time."""
        missing = set(peers) - self._synced_nodes
        if missing and now < self.started_s + SETTLE_MAX_S:
            self._timers.set(("instances_settled", None), now + 0.5)
        else:
            self.settled = True
            self.changed.update(dict.fromkeys(self._announcements))

    def on_announcement(self, fx: Effects, node: str, announcement: NodeInstances) -> None:
        fx.send(node, NodeInstancesAck(announcement.service, announcement.boot_epoch, announcement.sequence))
        if not announcement.service:
            self._synced_nodes.add(node)
            for key, announced in self._announcements.items():
                if node in announced and announced[node].boot_epoch < announcement.boot_epoch:
                    del announced[node]
                    self.changed[key] = None
            return
        announced = self._announcements.setdefault(announcement.service, {})
        old = announced.get(node)
        if old is None or (old.boot_epoch, old.sequence) < (announcement.boot_epoch, announcement.sequence):
            announced[node] = announcement
            self.changed[announcement.service] = None
            known = {each.id for each in old.instances if each.state is InstanceState.READY} if old is not None else ()
            for each in announcement.instances if self.settled else ():
                if each.state is InstanceState.READY and not each.checked and each.id not in known:
                    self._warming_up[each.id] = announcement.service
                    self._timers.set(("instance_steady", each.id), fx.now + WARM_UP_S)

    def _on_steady(self, _: Effects, id_: AllocationId) -> None:
        self.changed[self._warming_up.pop(id_)] = None

    def on_member(self, node: str) -> None:
        self.changed.update({key: None for key, announced in self._announcements.items() if node in announced})

    def on_forgotten(self, node: str) -> None:
        self._synced_nodes.discard(node)
        for key, announced in self._announcements.items():
            if announced.pop(node, None) is not None:
                self.changed[key] = None

    def services(self) -> list[str]:
        """Return the services that have, or had, instances."""
        return list(self._announcements)

    def of_service(self, key: str) -> Iterator[tuple[str, Instance]]:
        """Yield the instances of a service with their nodes, those on failed hosts left out."""
        for node, announced in self._announcements.get(key, {}).items():
            if self._view.membership(node) not in GONE:
                yield from ((node, each) for each in announced.instances)

    def is_stranded(self, node: str, instance: Instance, version: int) -> bool:
        """Whether an instance of another version than this can't be ended now, for its node's agent is away."""
        return instance.version != version and not self._view.alive(node)

    def serving(self, key: str, version: int) -> list[tuple[str, Instance]]:
        """Return the instances that requests go to, of a service that should run this version.

        Best are ready ones whose node watches them, or will again. An agent that said goodbye may have left with its
        host. Those that began just now wait where others serve.
        """
        instances = sorted(self.of_service(key), key=lambda each: each[1].id)
        ready = [(node, each) for node, each in instances if each.state is InstanceState.READY]
        best = [
            (node, each)
            for node, each in ready
            if self._view.membership(node) is not Membership.LEFT and not self.is_stranded(node, each, version)
        ]
        steady = [each for each in best if each[1].is_healthy and each[1].id not in self._warming_up]
        leaving = [each for each in instances if each[1].state is InstanceState.LEAVING]
        return steady or best or ready or leaving or [each for each in instances if each[1].reported]
