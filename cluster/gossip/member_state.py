"""Apply statements about members, run suspicion timeouts, and refute accusations against this node.

This module performs all transitions in the member table and produces the resulting notifications and rumours. It does
not handle packets or gather evidence. It follows SWIM's suspicion mechanism and Lifeguard. The `down` state is specific
to Fofoca.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from cluster.gossip import wire
from cluster.gossip.config import MEMBERS_MAX
from cluster.gossip.core import Core
from cluster.gossip.effects import MemberChanged, NameConflict, StateChanged
from cluster.gossip.membership import MemberEntry
from cluster.gossip.suspicion import Suspicion, timeout_s
from cluster.gossip.wire import Status

STATUS_OF: Final = {wire.Down: Status.DOWN, wire.Failed: Status.FAILED, wire.Left: Status.LEFT}
EXCLUDED_MAX: Final = 1024


class MemberStateMachine:
    """Decides the state of each member as seen from this node.

    `check` is called to probe a member that another node has accused.
    """

    def __init__(self, core: Core, check: Callable[[MemberEntry], None]) -> None:
        self._core = core
        self._check = check
        self.leaving = False
        self.excluded: dict[str, wire.Alive] = {}
        """The agents that cannot be members because of their release, by name. A restart gives them a new chance."""

    # -- Statements from other nodes

    def apply(self, message: wire.Rumour, source: str) -> None:
        """Apply one statement about a member. Stale statements have no effect."""
        if message.name == self._core.identity.name:
            self._apply_about_self(message)
        elif isinstance(message, wire.Alive):
            self.apply_alive(message, source)
        elif isinstance(message, wire.Suspect):
            self._apply_suspect(message, source)
        else:
            self._apply_departure(message, STATUS_OF[type(message)], source)

    def apply_alive(self, alive: wire.Alive, source: str, status: Status = Status.ALIVE, since_s: float = 0.0) -> None:
        """Add a new member, or apply a member's `Alive` with a newer boot epoch or incarnation."""
        core = self._core
        entry = core.table.get(alive.name)
        # A departed member is admitted with any version, or the tables of the nodes would never become equal.
        if not self.accepts(alive) and status == Status.ALIVE:
            if entry is None or alive.boot_epoch > entry.alive.boot_epoch:
                self._record_exclusion(alive)
            return
        if alive.name in self.excluded and alive.boot_epoch >= self.excluded[alive.name].boot_epoch:
            del self.excluded[alive.name]
        if entry is None:
            self._admit(alive, source, status, since_s or core.now_s)
            return
        previous = entry.alive
        if (alive.boot_epoch, alive.incarnation) <= (previous.boot_epoch, previous.incarnation):
            if core.rumours:
                core.rumours.mark_known(alive.name, wire.encode(alive), source)
            return
        restarted = alive.boot_epoch > previous.boot_epoch
        has_new_address = (alive.host, alive.port) != (previous.host, previous.port)
        if restarted:
            self._drop_state(alive.name)
        if entry.status == Status.SUSPECT:
            core.counters.suspicions_false += 1
        if restarted:
            reason = "restarted"
        elif entry.status != Status.ALIVE:
            reason = "refuted"
        else:
            reason = "new incarnation"
        if has_new_address:
            reason += f" at {alive.host}:{alive.port}"
        self._change(entry, Status.ALIVE, reason, alive.name, alive)
        core.spread(alive.name, alive, source)

    def accepts(self, alive: wire.Alive) -> bool:
        """Return whether the agent that sent `alive` may be a member."""
        return self._core.supports(alive.protocol_min, alive.protocol_max)

    def _record_exclusion(self, alive: wire.Alive) -> None:
        self.excluded[alive.name] = alive
        if len(self.excluded) > EXCLUDED_MAX:
            oldest = next(iter(self.excluded))
            del self.excluded[oldest]

    def _admit(self, alive: wire.Alive, source: str, status: Status, since_s: float) -> None:
        core = self._core
        if len(core.table) >= MEMBERS_MAX - 1:
            return
        entry = MemberEntry(alive, status, since_s)
        core.table.put(entry)
        core.refresh_digest(entry)
        core.effects.append(MemberChanged(entry.snapshot(), None, status, "joined", alive.name))
        if status == Status.ALIVE:
            core.spread(alive.name, alive, source)
        else:
            self._schedule_forget(entry)

    def adopt(self, alive: wire.Alive) -> None:
        """Add a member without any notification or rumour."""
        core = self._core
        if alive.name != core.identity.name and core.table.get(alive.name) is None:
            entry = MemberEntry(alive, Status.ALIVE, core.now_s)
            core.table.put(entry)
            core.refresh_digest(entry)

    def _drop_state(self, name: str) -> None:
        for key in self._core.store.forget(name):
            self._core.effects.append(StateChanged(name, key, None))

    def _apply_suspect(self, message: wire.Suspect, source: str) -> None:
        entry = self._core.table.get(message.name)
        if entry is None or not self._is_current(entry, message.boot_epoch, message.incarnation):
            return
        self._accuse(entry, message.by, message.silent, source)

    def _apply_departure(self, message: wire.Down | wire.Failed | wire.Left, status: Status, source: str) -> None:
        entry = self._core.table.get(message.name)
        if entry is None or not self._is_current(entry, message.boot_epoch, message.incarnation):
            return
        if status <= entry.status:
            self._core.rumours.mark_known(message.name, wire.encode(message), source)
            return
        by = message.name if isinstance(message, wire.Left) else message.by
        reason = {Status.LEFT: "left", Status.DOWN: "refused"}.get(status, "no response")
        self._mark_departed(entry, status, reason, by, source)

    def _is_current(self, entry: MemberEntry, boot_epoch: int, incarnation: int) -> bool:
        """Return whether a statement applies to the member's current boot and incarnation.

        A higher incarnation is adopted.
        """
        alive = entry.alive
        if boot_epoch != alive.boot_epoch or incarnation < alive.incarnation:
            return False
        if incarnation > alive.incarnation:
            newer = msgspec.structs.replace(alive, incarnation=incarnation)
            self._clear_suspicion(entry)
            self._change(entry, Status.ALIVE, "new incarnation", alive.name, newer)
        return True

    # -- Local observations

    def accuse(self, entry: MemberEntry, silent: bool) -> None:
        """Start or confirm a suspicion with this node as the accuser."""
        self._accuse(entry, self._core.identity.name, silent, source="")

    def declare_down(self, entry: MemberEntry, refused_by: list[str]) -> None:
        """Mark an agent as down because its host refused packets from this node and others."""
        if entry.live:
            self._core.counters.downs += 1
            reason = f"refused {', '.join(refused_by)}"
            self._mark_departed(entry, Status.DOWN, reason, by=self._core.identity.name, source="")

    def remove(self, name: str, *, has_stopped: bool = False) -> None:
        """Mark a failed member as having left.

        A down member's containers may still run, so it is removed only if it `has_stopped` them.
        """
        entry = self._core.table.get(name)
        if entry is None:
            return
        if entry.status == Status.FAILED or (has_stopped and entry.status == Status.DOWN):
            self._mark_departed(entry, Status.LEFT, "removed", by=self._core.identity.name, source="")

    def confirm_down(self, entry: MemberEntry) -> None:
        """Stop suspecting that a member's host has failed. The host refused a probe, so only its agent is down."""
        self._clear_suspicion(entry)

    # -- Suspicion

    def _accuse(self, entry: MemberEntry, by: str, silent: bool, source: str) -> None:
        core = self._core
        if entry.status > Status.DOWN:
            return
        alive = entry.alive
        statement = wire.Suspect(alive.name, alive.boot_epoch, alive.incarnation, by, silent)
        suspicion = entry.suspicion
        if suspicion is None:
            entry.suspicion = suspicion = Suspicion(core.now_s, by, silent)
            core.counters.suspicions += 1
            if entry.status == Status.ALIVE:
                reason = "host responds, agent does not" if silent else "no response"
                self._change(entry, Status.SUSPECT, reason, by)
            if by != core.identity.name:
                self._check(entry)
        elif not suspicion.confirm(by, silent, core.config.suspicion_confirmations):
            core.rumours.mark_known((alive.name, by), wire.encode(statement), source)
            return
        core.spread_accusation(statement, source)
        self._schedule_expiry(entry, suspicion)

    def _schedule_expiry(self, entry: MemberEntry, suspicion: Suspicion) -> None:
        core = self._core
        members = len(core.table.live) + 1
        wait_s = timeout_s(core.config, members, suspicion.confirmations, suspicion.silent)
        deadline_s = max(core.now_s, suspicion.started_s + wait_s)
        if deadline_s != suspicion.deadline_s:
            suspicion.deadline_s = deadline_s
            core.timers.at(deadline_s, self._expire, entry, suspicion, deadline_s)

    def _expire(self, entry: MemberEntry, suspicion: Suspicion, deadline_s: float) -> None:
        core = self._core
        if entry.suspicion is not suspicion or suspicion.deadline_s != deadline_s:
            return
        if entry.status == Status.DOWN and suspicion.confirmations < min(2, len(core.table.live) - 1):
            # One node's bad link must not turn a down agent into a failed host, because no agent is left to refute it.
            self._clear_suspicion(entry)
            return
        core.counters.failures += 1
        waited_s = core.now_s - suspicion.started_s
        reason = f"suspected for {waited_s:.1f} s by {', '.join(suspicion.accusers)}"
        self._mark_departed(entry, Status.FAILED, reason, by=core.identity.name, source="")

    def _clear_suspicion(self, entry: MemberEntry) -> None:
        if entry.suspicion is not None:
            self._core.drop_accusations(entry.name, entry.suspicion.accusers)
            entry.suspicion = None

    # -- Transitions

    def _mark_departed(self, entry: MemberEntry, status: Status, reason: str, by: str, source: str) -> None:
        alive = entry.alive
        identity = (alive.name, alive.boot_epoch, alive.incarnation)
        statement: wire.Rumour = wire.Left(*identity)
        if status == Status.DOWN:
            statement = wire.Down(*identity, by)
        elif status == Status.FAILED:
            statement = wire.Failed(*identity, by)
        self._clear_suspicion(entry)
        self._change(entry, status, reason, by)
        self._core.spread(alive.name, statement, source)
        self._schedule_forget(entry)

    def _change(
        self, entry: MemberEntry, status: Status, reason: str, by: str, alive: wire.Alive | None = None
    ) -> None:
        core = self._core
        old_status = entry.status
        has_new_address_or_boot = False
        if alive is not None:
            has_new_address = (alive.host, alive.port) != entry.address
            has_new_address_or_boot = has_new_address or alive.boot_epoch != entry.alive.boot_epoch
            self._clear_suspicion(entry)
        core.table.change(entry, status, core.now_s, alive)
        core.refresh_digest(entry)
        if old_status != status or has_new_address_or_boot:
            core.effects.append(MemberChanged(entry.snapshot(), old_status, status, reason, by))

    def _schedule_forget(self, entry: MemberEntry) -> None:
        due_s = entry.since_s + self.retention_s(entry.status)
        self._core.timers.at(due_s, self._forget, entry, entry.status, entry.since_s)

    def retention_s(self, status: Status) -> float:
        config = self._core.config
        if status == Status.LEFT:
            return config.forget_left_after_s
        return config.forget_after_s

    def _forget(self, entry: MemberEntry, status: Status, since_s: float) -> None:
        core = self._core
        if (entry.status, entry.since_s) != (status, since_s) or core.table.get(entry.name) is not entry:
            return
        self._clear_suspicion(entry)
        core.table.forget(entry)
        core.drop_digest(entry)
        self._drop_state(entry.name)
        core.effects.append(MemberChanged(entry.snapshot(), status, None, "forgotten", core.identity.name))

    # -- Statements about this node

    def _apply_about_self(self, message: wire.Rumour) -> None:
        identity = self._core.identity
        claimed = (message.boot_epoch, message.incarnation)
        if self.leaving or claimed < (identity.boot_epoch, identity.incarnation):
            return
        if isinstance(message, wire.Alive):
            self._apply_same_name(message, claimed)
            return
        self._core.counters.refutations += 1
        if isinstance(message, wire.Suspect):
            self._core.health.change(+1)
        self._core.assert_identity(message.boot_epoch, message.incarnation + 1)

    def _apply_same_name(self, alive: wire.Alive, claimed: tuple[int, int]) -> None:
        core = self._core
        if alive.session == core.session:
            return
        if (alive.host, alive.port) == core.identity.address:
            # An earlier run reached a higher incarnation than the stored one. Continue above it.
            core.assert_identity(alive.boot_epoch, alive.incarnation + 1)
        elif claimed > (core.identity.boot_epoch, core.identity.incarnation):
            core.effects.append(NameConflict((alive.host, alive.port), alive.boot_epoch, alive.incarnation))
