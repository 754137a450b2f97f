"""Announce this node's service instances, their addresses and their readiness to every node.

Other nodes base DNS, published ports and rollouts on the latest announcement. They therefore need no query when an
instance starts or stops, and they do not depend on the service's controller. An instance is announced as leaving
shortly before it is stopped, so that in-flight requests complete and no new ones arrive.

After an agent restart, a service's instances are announced only when the state of each is known. Until then the other
nodes use the previous announcement.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from scheduler.core.effects import Effects
from scheduler.executor.allocation import LocalAllocation
from scheduler.executor.task_health import is_checked, is_healthy, restarts_when_unhealthy
from scheduler.model.condition import HealthState
from scheduler.model.config import SITE_LINGER_S
from scheduler.model.messages import NodeInstances, NodeInstancesAck
from scheduler.model.service import INSTANCES_MAX, FinalExit, Instance, InstanceState, ServedPort, service_key
from scheduler.model.system_container import POWEROFF_EXIT_CODE
from scheduler.model.task import Allocation, AllocationId
from scheduler.settings.shared import Component, Shared

ALL = ""
"""The service key that stands for all instances announced before this agent started."""
FAILOVER_SEQUENCE = 1
"""Marks the reset of a failover agent, which has no information about the containers on the node's host."""
REROUTE_S = 3.0
"""The time that a node needs to change its routes after it has acknowledged an announcement."""
LINGER_MAX_S = 30.0
EXITS_MAX = 100


@dataclass(slots=True)
class _Departure:
    """An instance that is leaving, and the nodes that may still route new connections to it."""

    service: str
    after_sequence: int
    uninformed: set[str]
    deadline_s: float
    rerouted_s: float = 0.0


class InstanceAnnouncer(Component):
    """Announces the service instances of one node.

    `peers` returns the other nodes that support services.
    """

    def __init__(
        self, shared: Shared, allocations: Mapping[AllocationId, LocalAllocation], peers: Callable[[], list[str]]
    ) -> None:
        super().__init__(shared)
        self._allocations = allocations
        self._sequence = 0
        self._by_service: dict[str, dict[AllocationId, None]] = {}
        self._announced: dict[str, NodeInstances] = {}
        self._dirty: dict[str, None] = {}
        self._unconfirmed: set[AllocationId] = set()
        self._departures: dict[AllocationId, _Departure] = {}
        self._exits: dict[str, tuple[FinalExit, ...]] = {}
        self._reset_sent = False
        self._messages = self._retransmitter("instances", self._send_pending, follows_load=True)
        self._peers = peers

    # --- Notifications from the executor

    def on_restored(self, local: LocalAllocation) -> None:
        """Register an allocation from before the agent's restart, whose state is not confirmed yet."""
        if local.allocation.spec.service is not None:
            self._unconfirmed.add(local.allocation.id)
            self.on_changed(local)

    def on_changed(self, local: LocalAllocation) -> None:
        """Mark a service's local instances to be announced to other nodes again, because one allocation has changed.

        Call this when an allocation is admitted, starts, changes health, begins to stop or finishes.
        """
        allocation = local.allocation
        if allocation.spec.service is None:
            return
        key = _key(allocation)
        ids = self._by_service.setdefault(key, {})
        if local.result is None:
            ids[allocation.id] = None
        else:
            ids.pop(allocation.id, None)
            self._departures.pop(allocation.id, None)
            if exit_ := _final_exit(local):
                self._exits[key] = (*self._exits.get(key, ()), exit_)[-EXITS_MAX:]
        if local.result is not None or _is_state_known(local):
            self._unconfirmed.discard(allocation.id)
        self._dirty[key] = None

    def linger_s(self, local: LocalAllocation) -> float:
        """Return the seconds by which to delay stopping a container, so that it can finish its current requests.

        The delay is 0 unless the container is an instance that may be processing requests, or the previous agent may
        have announced it as one.
        """
        is_eligible = _state(local) is InstanceState.READY or _reported(local) is HealthState.UNHEALTHY
        is_active = not local.stopping and not local.condition.frozen
        serves = local.allocation.spec.service is not None and is_eligible and is_active
        may_serve = local.allocation.id in self._unconfirmed and not local.stopping
        return SITE_LINGER_S if (serves or may_serve) and not local.unhealthy else 0.0

    def on_leaving(self, local: LocalAllocation, now: float) -> None:
        """Announce that a ready instance is about to stop, and track which nodes have received that."""
        nodes = {self._me, *self._peers()}
        key = _key(local.allocation)
        self._departures[local.allocation.id] = _Departure(key, self._sequence, nodes, now + LINGER_MAX_S)
        self.on_changed(local)

    def rerouted_s(self, id_: AllocationId, now: float) -> float:
        """Return the time until which a leaving instance may still receive new connections.

        A node sends and applies announcements only after its earlier ledger writes, which can take seconds on a busy
        host. A fixed delay is therefore not enough.
        """
        departure = self._departures.get(id_)
        if departure is None:
            return now
        is_waiting = not departure.uninformed.isdisjoint((self._me, *self._peers()))
        until_s = now + 1.0 if is_waiting else departure.rerouted_s  # The caller checks again at that time.
        return min(until_s, departure.deadline_s)

    def of_service(self, key: str) -> list[AllocationId]:
        return list(self._by_service.get(key, ()))

    def services(self) -> list[str]:
        """Return the keys of the services that have instances on this node."""
        return [key for key, ids in self._by_service.items() if ids]

    # --- Announcements

    @property
    def has_announced(self) -> bool:
        """Whether this agent has announced the instances of any service."""
        return any(key != ALL for key in self._announced)

    def on_peer(self, node: str) -> None:
        """Announce all local service instances to a node that has come up or has just become able to receive them."""
        for key in self._announced:
            self._messages.send(node, key)

    def on_ack(self, fx: Effects, node: str, ack: NodeInstancesAck) -> None:
        for departure in self._departures.values():
            is_for_service = (ack.service, ack.boot_epoch) == (departure.service, self._boot_epoch)
            if is_for_service and ack.sequence > departure.after_sequence and node in departure.uninformed:
                departure.uninformed.remove(node)
                departure.rerouted_s = fx.now + REROUTE_S
        announced = self._announced.get(ack.service)
        if announced is None or (announced.boot_epoch, announced.sequence) != (ack.boot_epoch, ack.sequence):
            return
        self._messages.acknowledge(node, ack.service)

    def on_forgotten(self, node: str) -> None:
        self._messages.forget(node)

    def flush(self, fx: Effects) -> None:
        if self._dirty:
            unconfirmed = {
                _key(self._allocations[id_].allocation) for id_ in self._unconfirmed if id_ in self._allocations
            }
            for key in [key for key in self._dirty if key not in unconfirmed]:
                del self._dirty[key]
                self._announce_if_changed(key)
        # The reset comes last, so that it does not withdraw instances that are about to be announced again.
        if not self._unconfirmed and not self._reset_sent:
            self._reset_sent = True
            sequence = FAILOVER_SEQUENCE if self._config.is_failover_agent else 0
            self._announce(NodeInstances(ALL, self._boot_epoch, sequence))
        self._messages.flush(fx)

    def _announce_if_changed(self, key: str) -> None:
        allocations = [self._allocations[id_] for id_ in self._by_service.get(key, ()) if id_ in self._allocations]
        instances = tuple(instance for instance in map(_instance, allocations) if instance is not None)[:INSTANCES_MAX]
        if not allocations:
            self._by_service.pop(key, None)
        announced = self._announced.get(key)
        announced_instances = announced.instances if announced is not None else ()
        if instances != announced_instances:
            self._sequence += 1
            self._announce(NodeInstances(key, self._boot_epoch, self._sequence, instances, self._exits.get(key, ())))

    def _announce(self, announcement: NodeInstances) -> None:
        self._announced[announcement.service] = announcement
        local_node = [self._me] if announcement.service != ALL else []
        for node in (*local_node, *self._peers()):
            self._messages.send(node, announcement.service)

    def _send_pending(self, fx: Effects, node: str, keys: list[str]) -> None:
        for key in keys:
            if key in self._announced:
                fx.send(node, self._announced[key])


def _key(allocation: Allocation) -> str:
    assert allocation.spec.service is not None
    return service_key(allocation.owner, allocation.spec.service.name)


def _final_exit(local: LocalAllocation) -> FinalExit | None:
    """Return the record of an instance's exit, or None if the instance must be restarted or was stopped by Fofoca."""
    spec = local.allocation.spec
    result = local.result
    if spec.service is None or result is None or result.unfit:
        return None
    if not result.unhealthy and (result.stopped or result.exit_code is None):
        return None
    is_powered_off = bool(spec.files.root_volume) and result.exit_code == POWEROFF_EXIT_CODE
    if not is_powered_off and spec.life.should_restart(result.success):
        return None
    failure = "" if result.success or is_powered_off else result.describe()
    return FinalExit(local.allocation.id, spec.service.born, spec.service.version, failure)


def _is_state_known(local: LocalAllocation) -> bool:
    """Return whether a container is running, and is stopping, has a health check result or has no health check."""
    has_verdict = local.condition.health in (HealthState.HEALTHY, HealthState.UNHEALTHY)
    return local.running and (local.stopping or has_verdict or not is_checked(local.allocation.spec, local.condition))


def _state(local: LocalAllocation) -> InstanceState:
    if local.stopping:
        return InstanceState.LEAVING
    healthy = is_healthy(local.allocation.spec, local.condition)
    ready = local.running and healthy and not local.condition.frozen and not local.unhealthy
    return InstanceState.READY if ready else InstanceState.STARTING


def _reported(local: LocalAllocation) -> HealthState:
    """Return the health by which an instance that is not ready can still receive connections, or NONE.

    The kernel queues the connections of a paused container, which is better than refusing them.
    """
    spec = local.allocation.spec
    condition = local.condition
    if not local.running:
        return HealthState.NONE
    if condition.frozen and is_healthy(spec, condition):
        return HealthState.HEALTHY
    return HealthState.NONE if restarts_when_unhealthy(spec, of_image=condition.uses_image_check) else condition.health


def _instance(local: LocalAllocation) -> Instance | None:
    """Return the service instance record to announce for a container, or None if other nodes no longer need it."""
    allocation = local.allocation
    member = local.allocation.spec.service
    state = _state(local)
    if member is None or local.result is not None:
        return None
    if state is InstanceState.LEAVING and not local.running:
        return None
    behind_nat = bool(local.endpoint.host)  # Other nodes could then reach a private port only through a public one.
    ports = tuple(
        ServedPort(
            protocol=port.protocol.value,
            port=port.host_port,
            address=address,
            target_port=target_port,
            container_port=port.port,
            local=port.local or (port.loopback and behind_nat),
            loopback=port.loopback,
        )
        for port in member.publish
        for address, target_port in local.endpoint.routes_to(port.protocol, port.port)
    )
    condition = local.condition
    return Instance(
        id=allocation.id,
        home=allocation.home,
        born=member.born,
        version=member.version,
        state=state,
        addresses=local.endpoint.addresses,
        ports=ports,
        open=allocation.spec.networking.open,
        why=condition.why or local.unhealthy,
        checked=is_checked(allocation.spec, condition),
        reported=_reported(local),
    )
