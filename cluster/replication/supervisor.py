"""Supervise one host's etcd member: keep it running, detect that it is broken, and discard it when it is obsolete.

A member's data is discarded only after a quorum has confirmed that etcd removed the member, or after all ledgers have
left its etcd. A broken member therefore keeps its data while that data may be needed for a recovery.
"""

import enum
from collections.abc import Mapping, Sequence

import msgspec

from cluster.replication.durations import DurationTracker
from cluster.replication.model import (
    EtcdMembership,
    Fault,
    HaNodeStatus,
    HostView,
    LedgerLocation,
    ListedMember,
    MemberProbe,
    describe_fault,
)

EXITS_MAX = 2
"""The number of exits in a row after which a member is broken."""
STABLE_S = 20.0
"""How long the process must run before its earlier exits are forgotten."""
SILENT_MAX_S = 60.0
UNUSED_S = 15.0
"""How long an etcd without ledgers keeps running. Nodes that have just migrated may still be deleting their rows."""
ABANDONED_S = 120.0
"""How long the creation of an etcd may take before another one may replace the member."""
UNMANAGED_S = 20.0
"""How long the leader's host may have no agent before another member takes the leadership."""


class State(enum.Enum):
    NONE = enum.auto()
    """The host has no member."""
    STARTING = enum.auto()
    """The member is not serving yet, for example because it has no quorum."""
    SERVING = enum.auto()
    BROKEN = enum.auto()


class Signal(enum.Enum):
    ABSENT = enum.auto()
    SERVES = enum.auto()
    WAITS = enum.auto()
    """The process does not serve, and has started recently."""
    RUNS = enum.auto()
    """The process does not serve, but has been running for `STABLE_S`."""
    FAILS = enum.auto()
    """The process exits repeatedly, or its data is missing."""


_FROM_ANY_STATE = {
    Signal.ABSENT: State.NONE,
    Signal.SERVES: State.SERVING,
    Signal.RUNS: State.STARTING,
    Signal.FAILS: State.BROKEN,
}
TRANSITIONS: Mapping[State, Mapping[Signal, State]] = {
    State.NONE: {**_FROM_ANY_STATE, Signal.WAITS: State.STARTING},
    State.STARTING: {**_FROM_ANY_STATE, Signal.WAITS: State.STARTING},
    State.SERVING: {**_FROM_ANY_STATE, Signal.WAITS: State.STARTING},
    State.BROKEN: {**_FROM_ANY_STATE, Signal.WAITS: State.BROKEN},
}


class Action(enum.Enum):
    START = enum.auto()
    """Start the process unless it is running."""
    RESTART = enum.auto()
    DISCARD = enum.auto()
    """Stop the process, and move its data aside."""
    RECORD_ID = enum.auto()
    """Store the ID from the probe in the membership."""
    TAKE_LEADERSHIP = enum.auto()
    RECONCILE = enum.auto()
    """Run a round of the reconciler."""


class LocalView(msgspec.Struct, frozen=True, kw_only=True):
    """The input of one round."""

    location: LedgerLocation
    membership: EtcdMembership | None
    has_data: bool = True
    exit: Fault | None = None
    """The probable cause, if the process has exited or failed to start since the last round."""
    probe: MemberProbe | None = None
    hosts: Mapping[str, HostView] = {}
    """Empty while the agent has not joined the cluster."""
    peer_url: str = ""
    members: Sequence[ListedMember] | None = None
    """The member list as confirmed by a quorum, if `needs_member_list` requested it and it was available."""


class Supervisor:
    """The state machine of the member on host `name`."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.state = State.NONE
        self.fault: Fault | None = None
        """The cause, while the state is BROKEN."""
        self._identity: tuple[str, str] | None = None
        self._exits = 0
        self._running = DurationTracker()
        self._silent = DurationTracker()
        self._unused = DurationTracker()
        self._unpublished = DurationTracker()
        self._unmanaged = DurationTracker()
        self._unpublished_s = 0.0

    def needs_member_list(self, location: LedgerLocation, membership: EtcdMembership | None) -> bool:
        """Return whether etcd may have removed the member, so that the next round needs the member list."""
        if membership is None or membership.etcd != location.etcd or location.version < membership.version:
            return False
        return self.state is State.BROKEN or self._name not in dict(location.members)

    def step(self, now_s: float, view: LocalView) -> list[Action]:
        """Advance the state, and return the actions to perform in order."""
        membership = view.membership
        probe = view.probe
        if membership is not None and self._is_obsolete(now_s, view, membership):
            self._advance(now_s, LocalView(location=view.location, membership=None))
            return [Action.DISCARD]
        self._advance(now_s, view)
        if membership is None or (membership.started_as and not view.has_data):
            return []  # A member that has forgotten its votes could elect a leader that lacks committed writes.
        is_hung = probe is None and view.exit is None
        if self._silent.held_s(now_s, membership.id, holds=is_hung) > SILENT_MAX_S:
            self._silent.update(now_s, ())
            return [Action.RESTART]
        if probe is None:
            return [Action.START]
        actions = [Action.RECORD_ID] if probe.id != membership.started_as else []
        is_confirmed = view.members is not None or self._name in dict(view.location.members)
        is_current = probe.serves and membership.etcd == view.location.etcd and is_confirmed and bool(view.hosts)
        is_unmanaged = is_current and self._should_lead(view, probe)
        if self._unmanaged.held_s(now_s, probe.leader, holds=is_unmanaged) > UNMANAGED_S:
            actions.append(Action.TAKE_LEADERSHIP)
        if is_current and probe.leader == probe.id:
            actions.append(Action.RECONCILE)
        return actions

    def _advance(self, now_s: float, view: LocalView) -> None:
        membership = view.membership
        identity = None if membership is None else (membership.etcd, membership.id)
        if identity != self._identity:
            self._identity = identity
            self._exits = 0
            self.state = State.NONE
        is_unpublished = membership is not None and membership.version > view.location.version
        self._unpublished_s = self._unpublished.held_s(now_s, str(identity), holds=is_unpublished)
        is_stable = self._running.held_s(now_s, str(identity), holds=view.exit is None) > STABLE_S
        if is_stable:
            self._exits = 0
        elif view.exit is not None:
            self._exits += 1
        if membership is None:
            signal = Signal.ABSENT
        elif membership.started_as and not view.has_data:
            signal = Signal.FAILS
            self.fault = Fault.DAMAGED
        elif view.exit is not None and self._exits >= EXITS_MAX:
            signal = Signal.FAILS
            self.fault = view.exit
        elif view.probe is not None and view.probe.serves:
            signal = Signal.SERVES
        else:
            signal = Signal.RUNS if is_stable else Signal.WAITS
        self.state = TRANSITIONS[self.state][signal]
        if self.state is not State.BROKEN:
            self.fault = None

    def _is_obsolete(self, now_s: float, view: LocalView, membership: EtcdMembership) -> bool:
        location = view.location
        is_superseded = location.etcd != membership.etcd and location.version > membership.version
        in_use = not view.hosts or any(
            host.status and host.status.record in (None, membership.etcd) for host in view.hosts.values()
        )
        if self._unused.held_s(now_s, membership.etcd, holds=is_superseded and not in_use) > UNUSED_S:
            return True
        if view.members is None:
            return False
        if membership.member_id:
            return all(member.id != membership.member_id for member in view.members)
        return all(member.peer_url != view.peer_url and member.name != self._name for member in view.members)

    def _should_lead(self, view: LocalView, probe: MemberProbe) -> bool:
        """Return whether no agent runs on the leader's host, and this host is the first that can replace it."""
        member_id_by_host = {
            name: host.status.member_id
            for name, host in view.hosts.items()
            if host.alive and host.status and host.status.serves
        }
        # A member whose ID is not known yet ("") may be the leader.
        is_unmanaged = probe.leader != probe.id and not {probe.leader, ""} & set(member_id_by_host.values())
        return is_unmanaged and min(member_id_by_host, default="") == self._name

    def may_replace(self, present: EtcdMembership, location: LedgerLocation) -> bool:
        """Return whether a member of another etcd may replace `present`, which must be abandoned or superseded."""
        if present.version > location.version:
            return self._unpublished_s > ABANDONED_S
        return present.etcd != location.etcd

    def status(self, base: HaNodeStatus, membership: EtcdMembership | None) -> HaNodeStatus:
        """Return `base` with the member's state added.

        A damaged member is reported as absent, so that the reconciler rebuilds it. Any other fault makes the host
        ineligible, so that another host replaces it.
        """
        if membership is None:
            return base
        is_damaged = self.fault is Fault.DAMAGED
        fault_text = describe_fault(self.fault) if self.fault and not is_damaged else ""
        is_unusable_learner = is_damaged and membership.id and not membership.started_as
        if is_unusable_learner:
            fault_text = describe_fault(Fault.DAMAGED)
        return msgspec.structs.replace(
            base,
            member_of="" if is_damaged else membership.etcd,
            member_id=membership.member_id,
            serves=self.state is State.SERVING,
            fault=str(self.fault or ""),
            ineligible_reason=base.ineligible_reason or fault_text,
        )
