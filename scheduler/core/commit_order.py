"""The rules for which of the scheduler's actions need a ledger commit first.

An outcome's actions normally run after its changes, and all earlier ones, are durable. A commit can stall for any
length of time, for example without etcd's quorum or on a full disk. The actions in the second list then overtake it.

These always need the commit, as does any action that is not listed here:

- Responses to users, and events about jobs. They acknowledge a change (guarantees 1 and 13).
- Messages, gossip, leases and claims. Other nodes rely on their attempt numbers, results, epochs and votes, which a
  restart or a failover must not take back (guarantees 2, 9 and 11).
- Starting or resizing a container, and freezing it for another job. The next agent must know how the node's resources
  are allocated (guarantee 3).
- Removing a container. Until the commit, it has the only durable copy of its result.

These protect the node and its services, and wait for at most `STALL_S`:

- Memory caps, CPU weights and swapping. They follow from measurements, and the ledger does not store them.
- Announcing service instances, acknowledging that, and changing routes. The ledger does not store these either.
- Renewing write leases, and the usual votes on them. Tasks would otherwise be frozen during an outage of etcd.
- Stopping or signalling a container, unless its start still waits. Either the requester has committed the decision, or
  this node made it. In the second case the host stores the reason first, as an `Intervention`. After a restart, an
  evicted task would otherwise count as failed, or even as succeeded.
- Freezing a container under resource pressure, which is also an `Intervention`.
- Thawing a container. The next agent would at worst freeze it again.
- Events that report this node's own measurements.
"""

from collections.abc import Hashable, Iterable, Sequence

import msgspec
from msgspec.structs import replace

from scheduler.core.records import ALLOCATIONS, AllocationRecord, Rows, read_table
from scheduler.model.actions import (
    Action,
    CapMemory,
    Change,
    Delete,
    DropIntervention,
    DropWriteLease,
    FreezeContainer,
    Intervention,
    Outcome,
    Publish,
    Put,
    RemoveContainer,
    RenewLease,
    SaveIntervention,
    Send,
    ServiceChanged,
    SetCpuWeight,
    SetWriteLease,
    SignalContainer,
    StartContainer,
    StopContainer,
    SwapOut,
    ThawContainer,
)
from scheduler.model.codec import split_items
from scheduler.model.condition import NODE_PRESSURE
from scheduler.model.encoding import Encoder
from scheduler.model.messages import NodeInstances, NodeInstancesAck, Renewal, RenewalRequest, RevocationAck
from scheduler.model.notice import NoticeKind
from scheduler.model.task import AllocationId

STALL_S = 0.05
"""A commit that takes longer has stalled. Memory is measured at the same interval."""
MESSAGES_MAX = 2_000
MESSAGE_BYTES_MAX = 16 << 20
NOTICES_MAX = 50_000
"""The limits for a merged outcome."""

_UNSTORED_ITEMS = (NodeInstances, NodeInstancesAck, RenewalRequest, Renewal, RevocationAck)
_MEASURED_NOTICES = (NoticeKind.NODE_UNFIT, NoticeKind.NODE_FIT, NoticeKind.TASK_SQUEEZED, NoticeKind.TASK_EASED)


class CommitOrder:
    """Selects the actions that overtake one agent's stalled commits."""

    def __init__(self) -> None:
        self._waiting_starts: set[AllocationId] = set()

    def split(self, outcome: Outcome, unix_s: float) -> tuple[Outcome, Outcome]:
        """Return the part of an outcome to carry out now, and the part that needs the commit.

        Pass every waiting outcome once, in order. Notices that must wait get `unix_s` as their time.
        """
        urgent = Outcome()
        deferred = Outcome(changes=outcome.changes, answer=outcome.answer)
        for action in outcome.actions:
            if isinstance(action, Send):
                unstored, others = split_items(action.message, _UNSTORED_ITEMS)
                urgent.actions += [Send(action.to, message) for message in unstored]
                deferred.actions += [Send(action.to, message) for message in others]
            elif self._needs_commit(action):
                deferred.actions.append(action)
                if isinstance(action, StartContainer):
                    self._waiting_starts.add(action.allocation.id)
            else:
                intervention = _intervention(action, outcome.changes)
                if intervention is not None:
                    urgent.actions.append(SaveIntervention(intervention))
                    deferred.actions.append(DropIntervention(intervention))
                urgent.actions.append(action)
        for notice in outcome.notices:
            if notice.kind in _MEASURED_NOTICES:
                urgent.notices.append(notice)
            else:
                deferred.notices.append(replace(notice, unix_s=notice.unix_s or unix_s))
        return urgent, deferred

    def on_committed(self, deferred: Outcome) -> None:
        """Record that the second part of a split outcome is durable, and is being carried out."""
        for action in deferred.actions:
            if isinstance(action, StartContainer):
                self._waiting_starts.discard(action.allocation.id)

    def _needs_commit(self, action: Action) -> bool:
        match action:
            case CapMemory() | SetCpuWeight() | SwapOut() | ServiceChanged() | ThawContainer():
                return False
            case SetWriteLease() | DropWriteLease():
                return False
            case StopContainer() | SignalContainer():
                return action.id in self._waiting_starts
            case FreezeContainer():
                return action.job != NODE_PRESSURE
        return True


def is_only_cleanup(outcome: Outcome) -> bool:
    """Return whether an outcome at most discards finished containers, so that its commit can wait for another one."""
    only_deletes = all(isinstance(change, Delete) for change in outcome.changes)
    only_removes = all(isinstance(action, RemoveContainer) for action in outcome.actions)
    return only_deletes and only_removes and not outcome.notices and bool(outcome.actions or not outcome.changes)


def _intervention(action: Action, changes: Sequence[Change]) -> Intervention | None:
    """Return the uncommitted reason for which this node stops or freezes a container, if there is one."""
    if not isinstance(action, StopContainer | FreezeContainer):
        return None
    key = str(action.id)
    for change in changes:
        if isinstance(change, Put) and change.key == key and change.table == ALLOCATIONS:
            record = read_table({ALLOCATIONS: {key: change.value}}, ALLOCATIONS, AllocationRecord)[key]
            return Intervention(action.id, record.unhealthy, record.sent_away, record.frozen_for)
    return None


def recover_interventions(rows: Rows, interventions: Iterable[Intervention], encoder: Encoder) -> list[Put]:
    """Return the changes that add the previous agent's uncommitted interventions to the ledger's `rows`."""
    records = read_table(rows, ALLOCATIONS, AllocationRecord)
    changes = []
    for intervention in interventions:
        key = str(intervention.id)
        record = records.get(key)
        if record is not None and record.result is None:
            records[key] = replace(
                record,
                unhealthy=record.unhealthy or intervention.unhealthy,
                sent_away=record.sent_away or intervention.eviction_reason,
                frozen_for=record.frozen_for or intervention.frozen_for,
            )
            changes.append(Put(ALLOCATIONS, key, encoder.encode(records[key])))
    return changes


def merge_outcomes(outcomes: Iterable[Outcome]) -> Outcome:
    """Merge deferred outcomes into one, whose size does not depend on the duration of the stall.

    It has the last value of each row, gossip key and lease, and one copy of each repeated action. Old messages are
    dropped, because the scheduler retransmits those that still matter.
    """
    changes: dict[tuple[str, str], Change] = {}
    actions: dict[Hashable, Action] = {}
    notices = []
    for outcome in outcomes:
        notices += outcome.notices
        for change in outcome.changes:
            changes[change.table, change.key] = change
        for action in outcome.actions:
            key = _merge_key(action)
            earlier = actions.get(key)
            if isinstance(action, Send):
                actions.pop(key, None)  # A retransmission counts as new.
            actions[key] = action
            if isinstance(action, Publish) and isinstance(earlier, Publish):
                actions[key] = replace(action, load=action.load and earlier.load)
    return Outcome(list(changes.values()), _drop_old_messages(list(actions.values())), notices=notices[-NOTICES_MAX:])


def _merge_key(action: Action) -> Hashable:
    match action:
        case Send():
            return action
        case Publish():
            return Publish, action.key
        case RenewLease():
            return RenewLease, action.id
        case StartContainer():
            return StartContainer, action.allocation.id
    return type(action), msgspec.msgpack.encode(action)


def _drop_old_messages(actions: Sequence[Action]) -> list[Action]:
    retained = []
    message_count = 0
    size_bytes = 0
    for action in reversed(actions):
        if isinstance(action, Send):
            message_count += 1
            size_bytes += len(action.message)
            if message_count > MESSAGES_MAX or size_bytes > MESSAGE_BYTES_MAX:
                continue
        retained.append(action)
    return retained[::-1]
