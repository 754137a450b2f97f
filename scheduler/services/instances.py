"""The table of all service instances, as announced by their nodes. DNS and published ports route to them.

Every node has the whole table, so requests find an instance even while other nodes are unreachable. Controllers ignore
the instances on a failed host until the same agent returns, or until a new agent announces them.

Silence does not show that an instance has stopped. A host's last announcement is therefore *retained* until that host
replaces it or is removed, also across a restart of this agent. Its instances receive requests if no other can.

If no instance is ready, requests go to instances that are leaving. Failing that, they go to instances that are paused
or whose health checks only report, as in Docker. A check may access its own service by name, or depend on other
services that do.

A node whose agent has stopped is *silent*. Its host keeps routing to the instances that existed at that time.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from scheduler.core.effects import Effects
from scheduler.executor.instances import FAILOVER_SEQUENCE
from scheduler.model.condition import HealthState
from scheduler.model.messages import NodeInstances, NodeInstancesAck
from scheduler.model.service import FinalExit, Instance, InstanceState, Service
from scheduler.model.task import AllocationId
from scheduler.placement.node import Membership
from scheduler.settings.shared import Component, Shared

SETTLE_MIN_S = 2.0
SETTLE_MAX_S = 10.0
"""Bounds on the time after startup in which the table may be incomplete.

Routes are not changed until it has settled.
"""
WARM_UP_S = 2.0
"""Time that an instance without a health check must run before it counts as serving, since it may not be listening
yet.
"""
TAKEOVER_S = 120.0
"""How long a final exit is stored for a new controller, in addition to the grace period of the old one."""
RETENTION_S = 24 * 3600.0
"""How long the instances and routes of a host are retained without any confirmation."""
REVIEW_INTERVAL_S = 5.0
RETURN_STATUS_INTERVALS = 2
"""Within this many of a returning node's status intervals, the home nodes have stopped its outdated instances."""
GONE = (Membership.FAILED, Membership.UNHEARD)
SILENCE_S_MAX = {Membership.DOWN: RETENTION_S, Membership.LEFT: 600.0}
"""How long a silent node's routes count as in use. After an orderly exit, gossip cannot tell whether its host runs."""


class _Silence(NamedTuple):
    since_s: float
    routed: frozenset[AllocationId]


class InstanceTable(Component):
    """One node's table of instances.

    `changed` collects the keys of services whose instances changed, until its consumer clears it.
    """

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._announcements: dict[str, dict[str, NodeInstances]] = {}
        self._retained: dict[str, dict[str, NodeInstances]] = {}
        """The announcements that only routing still uses, by service and node."""
        self._retained_since_s: dict[str, float] = {}
        self._local_services: Callable[[], list[str]] = list
        self._synced_nodes: set[str] = set()
        self._failed_nodes: set[str] = set()
        """The nodes that have not been alive since their hosts failed or were removed."""
        self._failed_boots: dict[str, int] = {}
        """By node, the boot epoch of the last agent that failed with its host and has been succeeded by another."""
        self._announced_boots: dict[str, int] = {}
        self._returned_s: dict[str, float] = {}
        """By node, the time of its agent's first announcement or of its last recovery from a failure."""
        self._silences: dict[str, _Silence] = {}
        self.started_s = 0.0
        self.settled = False
        self.changed: dict[str, None] = {}
        self._warming_up: dict[AllocationId, str] = {}
        """The instances that have run for less than `WARM_UP_S`, with their service keys."""
        self._exits: dict[str, dict[int, FinalExit]] = {}
        """The recent final exits, by service and job."""
        self._timers.handle(instance_steady=self._on_steady, instance_exit=self._on_exit_expired)
        self._timers.handle(instances_retained=self._review_retained)

    def start(self, now: float) -> None:
        """Start waiting for the other nodes' announcements after startup."""
        self.started_s = now
        self._timers.set(("instances_settled", None), now + SETTLE_MIN_S)

    def restore(self, saved: Iterable[tuple[str, NodeInstances]], local_services: Callable[[], list[str]]) -> None:
        """Retain the previous agent's `last_announcements`. `local_services` returns those with local allocations."""
        self._local_services = local_services
        for node, announcement in saved:
            if node not in self._announcements.get(announcement.service, {}):
                self._retain(node, announcement)

    def _retain(self, node: str, announcement: NodeInstances) -> None:
        if announcement.instances:
            self._announcements.setdefault(announcement.service, {})
            self._retained.setdefault(announcement.service, {})[node] = announcement
            self._retained_since_s.pop(node, None)
            self._timers.set(("instances_retained", node), self.started_s)

    def _review_retained(self, fx: Effects, node: str) -> None:
        since_s = self._retained_since_s.pop(node, fx.now)
        is_obsolete = node in self._view.removed or fx.now - since_s >= RETENTION_S
        for key in self._retained_services(node):
            if is_obsolete or (node == self._me and key not in self._local_services()):
                self._discard_retained(key, node)
        if self._retained_services(node):
            self._retained_since_s[node] = since_s
            self._timers.set(("instances_retained", node), fx.now + REVIEW_INTERVAL_S)

    def _retained_services(self, node: str) -> list[str]:
        return [key for key, retained in self._retained.items() if node in retained]

    def _discard_retained(self, key: str, node: str) -> None:
        retained = self._retained.get(key, {})
        if retained.pop(node, None) is not None:
            self.changed[key] = None
            if not retained:
                del self._retained[key]

    def on_settled_timer(self, now: float, peers: list[str], local_services: list[str]) -> None:
        """Mark the instance table as complete once all nodes have announced their instances, or after a timeout.

        This node can be the last one, because it must first recover the containers of `local_services`.
        """
        missing = set(peers) - self._synced_nodes
        if any(self._me not in self._announcements.get(key, {}) for key in local_services):
            missing.add(self._me)
        if missing and now < self.started_s + SETTLE_MAX_S:
            self._timers.set(("instances_settled", None), now + 0.5)
        else:
            self.settled = True
            self._silences = dict.fromkeys(self._silences, self._new_silence())
            self.changed.update(dict.fromkeys(self._announcements))

    def may_be_incomplete(self, now: float) -> bool:
        """Return whether to keep waiting for nodes that have not announced their instances since this agent started.

        A node has `lost_grace_s` to return, and then some more time to recover its containers and announce them.
        """
        overdue_s = now - self.started_s - self._config.lost_grace_s
        if overdue_s >= SETTLE_MAX_S:
            return False
        if overdue_s < 0 and any(node.membership is Membership.UNHEARD for node in self._view.nodes()):
            return True
        peers = set(self._view.alive_nodes()) - {self._me}
        return not peers <= self._synced_nodes

    def mark_synced(self, node: str) -> None:
        """Record that the table has all instances of a node."""
        self._synced_nodes.add(node)

    def on_announcement(self, fx: Effects, node: str, announcement: NodeInstances) -> None:
        fx.send(node, NodeInstancesAck(announcement.service, announcement.boot_epoch, announcement.sequence))
        if self._announced_boots.get(node) != announcement.boot_epoch:
            self._announced_boots[node] = announcement.boot_epoch
            self._returned_s[node] = fx.now
        if not announcement.service:
            self._on_reset(node, announcement)
            return
        self._discard_retained(announcement.service, node)
        announced = self._announcements.setdefault(announcement.service, {})
        old = announced.get(node)
        if old is None or (old.boot_epoch, old.sequence) < (announcement.boot_epoch, announcement.sequence):
            announced[node] = announcement
            self.changed[announcement.service] = None
            if old is not None:
                self._record_exits(fx, old, announcement)
                ready_before = {instance.id for instance in old.instances if instance.state is InstanceState.READY}
            else:
                ready_before = set()
            if self.settled:
                for instance in announcement.instances:
                    if (
                        instance.state is InstanceState.READY
                        and not instance.checked
                        and instance.id not in ready_before
                    ):
                        self._warming_up[instance.id] = announcement.service
                        self._timers.set(("instance_steady", instance.id), fx.now + WARM_UP_S)

    def _on_reset(self, node: str, reset: NodeInstances) -> None:
        """Drop the announcements of a node's earlier agents. They are retained if the sender runs on another host."""
        self.mark_synced(node)
        for key, announced in self._announcements.items():
            if node in announced and announced[node].boot_epoch < reset.boot_epoch:
                self._retain(node, announced.pop(node))
                self.changed[key] = None
        if reset.sequence != FAILOVER_SEQUENCE:
            for key in self._retained_services(node):
                if self._retained[key][node].boot_epoch < reset.boot_epoch:
                    self._discard_retained(key, node)

    def _record_exits(self, fx: Effects, old: NodeInstances, new: NodeInstances) -> None:
        old_ids = {instance.id for instance in old.instances}
        for exit_ in new.exits:
            if exit_.id in old_ids:
                self._exits.setdefault(new.service, {})[exit_.id.job] = exit_
                expiry_s = fx.now + self._config.lost_grace_s + TAKEOVER_S
                self._timers.set(("instance_exit", (new.service, exit_.id.job)), expiry_s)

    def _on_exit_expired(self, _: Effects, key_and_job: tuple[str, int]) -> None:
        key, job = key_and_job
        exits = self._exits.get(key, {})
        exits.pop(job, None)
        if not exits:
            self._exits.pop(key, None)

    def take_exits(self, service: Service) -> list[FinalExit]:
        """Remove and return the recent final exits of a service's desired version."""
        exits = self._exits.pop(service.key, {}).values()
        return [exit_ for exit_ in exits if (exit_.born, exit_.version) == (service.born, service.version)]

    def _on_steady(self, _: Effects, id_: AllocationId) -> None:
        self.changed[self._warming_up.pop(id_)] = None

    def on_new_agent(self, node: str, former_boot_epoch: int) -> None:
        """Keep ignoring a failed host's instances after its reboot or failover. Call this before `on_member`.

        They would otherwise count until the new agent's announcement, and their replacements would be stopped.
        """
        if node in self._failed_nodes:
            self._failed_boots[node] = former_boot_epoch

    def on_member(self, node: str) -> None:
        is_removed = node in self._view.removed and not self._view.alive(node)
        if is_removed or self._view.membership(node) is Membership.FAILED:
            self._failed_nodes.add(node)
        elif self._view.alive(node) and node in self._failed_nodes:
            self._failed_nodes.remove(node)
            self._returned_s[node] = self._wall.now
        if self._view.membership(node) not in SILENCE_S_MAX or node in self._failed_nodes:
            self._silences.pop(node, None)
        elif node not in self._silences:
            self._silences[node] = self._new_silence()
        self.changed.update({key: None for key, announced in self._announcements.items() if node in announced})
        self.changed.update(dict.fromkeys(self._retained_services(node)))

    def _new_silence(self) -> _Silence:
        instances = (instance for key in self._announcements for _, instance in self.of_service(key))
        return _Silence(self._wall.now, frozenset(instance.id for instance in instances if instance.is_healthy))

    def silent_nodes(self, now: float) -> dict[str, frozenset[AllocationId]]:
        """Return the silent nodes whose routes are in use, each with the instances to which it routes."""
        return {
            node: silence.routed
            for node, silence in self._silences.items()
            if now - silence.since_s < SILENCE_S_MAX.get(self._view.membership(node), 0.0)
            and node not in self._view.removed
        }

    def has_just_returned(self, node: str, now: float) -> bool:
        """Return whether a node may still announce instances that were cancelled while it was unreachable."""
        return now - self._returned_s[node] < RETURN_STATUS_INTERVALS * self._config.holding_interval_s

    def on_forgotten(self, node: str) -> None:
        self._announced_boots.pop(node, None)
        self._returned_s.pop(node, None)
        self._synced_nodes.discard(node)
        self._failed_nodes.discard(node)
        self._failed_boots.pop(node, None)
        self._silences.pop(node, None)
        for key, announced in self._announcements.items():
            if node in announced:
                self._retain(node, announced.pop(node))
                self.changed[key] = None

    def services(self) -> list[str]:
        """Return the keys of the services that have or had instances."""
        return list(self._announcements)

    def of_service(self, key: str) -> Iterator[tuple[str, Instance]]:
        """Yield the node and instance pairs of a service, omitting failed hosts."""
        for node, announced in self._announcements.get(key, {}).items():
            has_failed = node in self._failed_nodes or announced.boot_epoch == self._failed_boots.get(node)
            if not has_failed and self._view.membership(node) not in GONE:
                yield from ((node, instance) for instance in announced.instances)

    def last_announcements(self) -> list[tuple[str, NodeInstances]]:
        """Return every host's last announcement of each service that it runs."""
        return [pair for key in self._announcements for pair in self._last_announcements_of(key)]

    def _last_announcements_of(self, key: str) -> Iterator[tuple[str, NodeInstances]]:
        announced = self._retained.get(key, {}) | self._announcements.get(key, {})
        return ((node, announcement) for node, announcement in announced.items() if announcement.instances)

    def last_known(self, key: str) -> Iterator[tuple[str, Instance]]:
        """Yield the node and instance pairs of a service, including those of silent hosts."""
        for node, announcement in self._last_announcements_of(key):
            yield from ((node, instance) for instance in announcement.instances)

    def with_last_resort(
        self, service: Service | None, serving: list[tuple[str, Instance]]
    ) -> list[tuple[str, Instance]]:
        """Return the result of `serving`, or the ready instances of silent hosts if no other instance has started."""
        if service is None or not service.replicas:
            return serving
        if any(instance.reported is not HealthState.STARTING for _, instance in serving):
            return serving
        silent = [
            (node, instance)
            for node, instance in self.last_known(service.key)
            if instance.is_healthy and instance.born == service.born and node not in self._view.removed
        ]
        responding = [(node, instance) for node, instance in silent if self._has_responding_host(node)]
        ready = [(node, instance) for node, instance in serving if instance.state is InstanceState.READY]
        return ready or responding or silent or serving

    def _has_responding_host(self, node: str) -> bool:
        return self._view.has_host(node) or self._view.membership(node) in (Membership.DOWN, Membership.LEFT)

    def is_stranded(self, node: str, instance: Instance, version: int) -> bool:
        """Return whether an instance of a version other than `version` cannot be stopped because its agent is
        unreachable.
        """
        return instance.version != version and not self._view.alive(node)

    def serving(self, key: str, version: int, replicas: int = 0, proven: int = 0) -> list[tuple[str, Instance]]:
        """Return the (node, instance) pairs that should receive requests for a service.

        Only the best available group is returned. Ready, healthy instances that have warmed up come first, then other
        ready ones, then those that are stopping. A ready instance is less preferred if its agent has left the cluster,
        or if its agent is unreachable and it does not run the desired `version`. While `replicas` instances of that
        version or of `proven` have warmed up, older ones get no requests, because they run only for silent nodes.
        """
        instances = sorted(self.of_service(key), key=lambda pair: pair[1].id)
        ready = [(node, instance) for node, instance in instances if instance.state is InstanceState.READY]
        best = [
            (node, instance)
            for node, instance in ready
            if self._view.membership(node) is not Membership.LEFT and not self.is_stranded(node, instance, version)
        ]
        steady = [
            (node, instance) for node, instance in best if instance.is_healthy and instance.id not in self._warming_up
        ]
        recent = [(node, instance) for node, instance in steady if instance.version in (version, proven)]
        if 0 < replicas <= len(recent):
            return recent
        leaving = [
            (node, instance)
            for node, instance in instances
            if instance.state is InstanceState.LEAVING and instance.reported is not HealthState.UNHEALTHY
        ]
        reported = [(node, instance) for node, instance in instances if instance.reported]
        # On a busy node, the checks of working instances time out. An instance that is starting may not listen yet.
        reserves = [(node, instance) for node, instance in instances if instance.is_reserve]
        started = [(node, instance) for node, instance in reported if instance.reported is not HealthState.STARTING]
        return steady or best or ready or leaving or reserves or started or reported
