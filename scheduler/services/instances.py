"""The table of all services' instances, as their nodes report them. Names and published ports lead to these.

Every node has this whole table, so requests find an instance even when other nodes are away. Instances on failed hosts
don't count until the host is back. Where no instance is ready, those that are leaving still answer; else, as
in Docker, those whose checks only report: a check may ask for its service by name, or need others that do.
"""

from __future__ import annotations

from collections.abc import Iterator

from scheduler.core.effects import Effects
from scheduler.model.messages import InstancesHere, InstancesHereAck
from scheduler.model.service import Instance, InstanceState
from scheduler.model.task import AllocationId
from scheduler.placement.node import Membership
from scheduler.settings.shared import Part, Shared

SETTLE_MIN_S, SETTLE_MAX_S = 2.0, 10.0
"""So long after its start a node may not have heard of all instances: until it has, it changes no way to them."""
STEADY_S = 2.0
"""So long an instance without a check has to run until it is believed to serve: it may not listen yet."""
GONE = (Membership.FAILED, Membership.UNHEARD)


class InstanceTable(Part):
    """One node's table. `changed`: keys of the services whose instances changed since the reader emptied it."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._told: dict[str, dict[str, InstancesHere]] = {}
        self._heard_all: set[str] = set()
        self.begun_s = 0.0
        self.settled = False
        self.changed: dict[str, None] = {}
        self._fresh: dict[AllocationId, str] = {}
        """Instances in this time, with their services."""
        self._timers.handle(instance_steady=self._on_steady)

    def begin(self, now: float) -> None:
        """The node starts: others will tell what they have."""
        self.begun_s = now
        self._timers.set(("instances_settled", None), now + SETTLE_MIN_S)

    def on_settled_timer(self, now: float, peers: list[str]) -> None:
        """Whether all others have told what they have, or have had the time."""
        missing = set(peers) - self._heard_all
        if missing and now < self.begun_s + SETTLE_MAX_S:
            self._timers.set(("instances_settled", None), now + 0.5)
        else:
            self.settled = True
            self.changed.update(dict.fromkeys(self._told))

    def on_here(self, fx: Effects, node: str, news: InstancesHere) -> None:
        fx.send(node, InstancesHereAck(news.service, news.boot_epoch, news.sequence))
        if not news.service:
            self._heard_all.add(node)
            for key, told in self._told.items():
                if node in told and told[node].boot_epoch < news.boot_epoch:
                    del told[node]
                    self.changed[key] = None
            return
        told = self._told.setdefault(news.service, {})
        old = told.get(node)
        if old is None or (old.boot_epoch, old.sequence) < (news.boot_epoch, news.sequence):
            told[node] = news
            self.changed[news.service] = None
            known = {each.id for each in old.instances if each.state is InstanceState.READY} if old is not None else ()
            for each in news.instances if self.settled else ():
                if each.state is InstanceState.READY and not each.checked and each.id not in known:
                    self._fresh[each.id] = news.service
                    self._timers.set(("instance_steady", each.id), fx.now + STEADY_S)

    def _on_steady(self, _: Effects, id_: AllocationId) -> None:
        self.changed[self._fresh.pop(id_)] = None

    def on_member(self, node: str) -> None:
        self.changed.update({key: None for key, told in self._told.items() if node in told})

    def on_forgotten(self, node: str) -> None:
        self._heard_all.discard(node)
        for key, told in self._told.items():
            if told.pop(node, None) is not None:
                self.changed[key] = None

    def services(self) -> list[str]:
        """Return the services that have, or had, instances."""
        return list(self._told)

    def of_service(self, key: str) -> Iterator[tuple[str, Instance]]:
        """Yield the instances of a service with their nodes, those on failed hosts left out."""
        for node, told in self._told.get(key, {}).items():
            if self._view.membership(node) not in GONE:
                yield from ((node, each) for each in told.instances)

    def out_of_reach(self, node: str, instance: Instance, version: int) -> bool:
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
            if self._view.membership(node) is not Membership.LEFT and not self.out_of_reach(node, each, version)
        ]
        steady = [each for each in best if each[1].is_well and each[1].id not in self._fresh]
        leaving = [each for each in instances if each[1].state is InstanceState.LEAVING]
        return steady or best or ready or leaving or [each for each in instances if each[1].reported]
