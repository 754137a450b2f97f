"""The definitions of all services or all schedules, and the choice of the node that controls each.

Every node has all definitions, which lets a service outlive its controller.
"""

from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.records import SCHEDULES, SERVICES
from scheduler.core.shares import is_below_threshold
from scheduler.core.versioned_map import TOMBSTONE_TTL_S, VersionedMap
from scheduler.model.errors import Overloaded, UnknownSchedule, UnknownService
from scheduler.model.formatting import did_you_mean
from scheduler.model.messages import (
    SCHEDULES_MAX,
    SERVICES_MAX,
)
from scheduler.model.schedule import ScheduleEntry
from scheduler.model.service import ServiceEntry
from scheduler.settings.objects import ObjectTable, Proposal
from scheduler.settings.shared import Shared
from scheduler.sites.rendezvous import rendezvous_choice

TAKEOVER_STEP = 100
"""A takeover raises a version by more than the former controller's amendments, and by less than a user's change."""


class Definition(Protocol):
    """A user's service or schedule."""

    @property
    def owner(self) -> str: ...
    @property
    def key(self) -> str: ...
    @property
    def keeper(self) -> str: ...
    @property
    def born(self) -> int: ...


class DefinitionKind(NamedTuple):
    """The table, timer, limit and types of one kind of definition."""

    name: str
    """The name of the table."""
    failover_timer: str
    """The name of the failover timer."""
    count_max: int
    entry: type[Any]
    not_found_error: type[UnknownService | UnknownSchedule]


SERVICE_KIND = DefinitionKind(SERVICES, "service_failover", SERVICES_MAX, ServiceEntry, UnknownService)
SCHEDULE_KIND = DefinitionKind(SCHEDULES, "schedule_failover", SCHEDULES_MAX, ScheduleEntry, UnknownSchedule)


class Definitions[V: Definition](ObjectTable[Any]):
    """All definitions of one kind."""

    def __init__(self, kind: DefinitionKind, shared: Shared) -> None:
        super().__init__(shared, kind.name, kind.entry, VersionedMap(kind.count_max))
        self._kind = kind

    # --- Queries

    def get(self, key: str) -> V | None:
        """Return a definition, or None if it does not exist or was removed."""
        entry = self.map.entry(key)
        return entry.value if entry is not None else None

    def is_removed(self, key: str, created: int) -> bool:
        """Return whether the service `key` with the creation time `created` is known to have been removed.

        That includes being replaced by a new one with the same key. An entry that is older than the service proves
        nothing, because an instance can arrive before its definition.
        """
        entry = self.map.entry(key)
        if entry is None or entry.version < created:
            return False
        return entry.value is None or entry.value.born != created

    def creation_time(self, fx: Effects, key: str) -> int:
        """Return the time in milliseconds for a new service. It follows the last removal even if clocks differ."""
        return self.map.version_for(key, self._wall.unix_s(fx.now))

    def require(self, key: str) -> V:
        """Return a definition. Raises UnknownService or UnknownSchedule, suggesting a similar name, if it does not
        exist.
        """
        value = self.get(key)
        if value is None:
            owner, _, name = key.rpartition("/")
            owned_names = (definition.key.rpartition("/")[2] for definition in self.all(owner))
            raise self._kind.not_found_error(
                f"{self._kind.name.removesuffix('s').capitalize()} {name!r} not found.{did_you_mean(name, owned_names)}"
            )
        return value

    def all(self, owner: str = "") -> list[V]:
        """Return the definitions of `owner`, or of all users if `owner` is empty."""
        return [entry.value for entry in self.map.entries() if entry.value and owner in ("", entry.value.owner)]

    def peers(self) -> list[str]:
        """Return the other live nodes."""
        return [node for node in self._view.alive_nodes() if node != self._me]

    # --- Controllers

    def controller_of(self, key: str) -> str:
        """Return the controller of a definition, or the node that should control a new one."""
        value = self.get(key)
        return value.keeper if value is not None else self._choose_controller(key)

    def can_control(self, node: str) -> bool:
        """Return whether a node is reachable and can be a controller."""
        return self._view.may_lead(node)

    def schedule_failover(self, fx: Effects, value: V) -> None:
        """Start the failover timer if a definition's controller is unavailable."""
        if not self.can_control(value.keeper):
            self._timers.set_if_unset((self._kind.failover_timer, value.key), fx.now + self._config.lost_grace_s)

    def take_over(self, fx: Effects, key: str) -> str:
        """Take over a definition after the failover timeout, if this node is next in line.

        Return the event text that describes the takeover, or "" if there was none.
        """
        value = self.get(key)
        if value is None or self.can_control(value.keeper):
            return ""
        if self._choose_controller(key) != self._me:
            self.schedule_failover(fx, value)
            return ""
        self.write(fx, key, replace(value, keeper=self._me))  # type: ignore[type-var]
        if self._view.may_be_off(value.keeper):
            reason = "is switched off"
        elif self._view.alive(value.keeper):
            reason = f"cannot control {self._kind.name}"
        else:
            reason = "is unreachable"
        return f"{self._me} took over as controller because {value.keeper} {reason}"

    def _choose_controller(self, key: str) -> str:
        candidates = [node for node in (self._me, *self.peers()) if self.can_control(node)]
        return rendezvous_choice(key, candidates or [self._me])

    # --- Changes

    def propose(self, fx: Effects, key: str, value: V | None, answer: Callable[[float], object]) -> Proposal:
        """Return a user's change of a definition, or its removal if `value` is None. May raise Overloaded."""
        if value is not None and self.get(key) is None:
            self._check_quota(value.owner)
        unix_s = self._wall.unix_s(fx.now)
        forget_unix_s = unix_s + TOMBSTONE_TTL_S if value is None else 0.0
        return Proposal(
            self, self._kind.entry(key, self.map.version_for(key, unix_s), self._number, value, forget_unix_s), answer
        )

    def write(self, fx: Effects, key: str, value: V, *, status_only: bool = False) -> None:
        """Amend an existing definition. A concurrent change by a user wins, and so does a takeover if `status_only`."""
        old = self.map.entry(key)
        assert old is not None
        version_step = 1 if status_only else TAKEOVER_STEP
        self.apply(fx, self._kind.entry(key, old.version + version_step, self._number, value))

    def on_member(self, fx: Effects, node: str) -> None:
        """Start the failover timers of the definitions that a node controls, if it has become unavailable."""
        for value in self.all():
            if value.keeper == node:
                self.schedule_failover(fx, value)

    def on_timer(self, fx: Effects) -> None:
        super().on_timer(fx)
        for value in self.all():
            self.schedule_failover(fx, value)

    def _check_quota(self, owner: str) -> None:
        owners = Counter([definition.owner for definition in self.all()])
        owned = owners[owner]
        total = owners.total()
        limit = self._kind.count_max
        noun = self._kind.name
        if total >= limit:
            raise Overloaded(
                f"The cluster has reached its limit of {limit:,} {noun}. Remove some {noun}, or ask an operator to."
            )
        if not is_below_threshold(owned, total, limit):
            raise Overloaded(
                f"User {owner} has {owned:,} of the cluster's {total:,} {noun}. The cluster's limit is {limit:,}, and "
                f"the remainder is reserved for other users. Remove some {noun} first."
            )
