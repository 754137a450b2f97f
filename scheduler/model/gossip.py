"""The keys that a node publishes by gossip, and how news of members become events for the scheduler."""

from __future__ import annotations

from typing import TypeVar, cast

import msgspec

from scheduler.model.errors import BadMessage
from scheduler.model.events import (
    Event,
    GossipReceived,
    MemberDown,
    MemberFailed,
    MemberForgotten,
    MemberLeft,
    MemberUp,
)
from scheduler.model.report import Report
from scheduler.model.resources import Resources


class LeaderStatus(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What the queue leader gossips of itself (key "leader")."""

    epoch: int
    waiting: int


class Load(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """How full a node is by now (key "load"). All else is as in its whole report `since`, or in a newer one."""

    boot_epoch: int
    since: int
    sequence: int
    committed: Resources
    used: Resources
    cpu_ratio_permille: int
    memory_ratio_permille: int
    containers: int
    unix_s: int


LOAD_FIELDS = Load.__struct_fields__[2:]
"""What it has as a report has it."""
Labels = tuple[tuple[str, str], ...]


class OverflowLabels(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Labels that a node's reports of this boot have no room for (key "labels")."""

    boot_epoch: int
    labels: Labels


_decoders = {kind: msgspec.msgpack.Decoder(kind) for kind in (LeaderStatus, Load, OverflowLabels, Report)}
G = TypeVar("G", LeaderStatus, Load, OverflowLabels, Report)
SCHEDULER_KEYS = frozenset({"report", "labels", "load", "leader", "images", "schedules", "services", "settings", "use"})
"""The keys whose values are passed to the scheduler of every other node, in simulations too."""
LOAD_KEY = "load"
REPORT_KEY = "report"
LABELS_KEY = "labels"
REPORT_BYTES_MAX = 1_000  # with its name it has to fit into what gossip takes as one entry


_EVENTS_BY_STATE: dict[str, type[MemberDown | MemberFailed | MemberLeft | MemberForgotten]] = {
    "DOWN": MemberDown,
    "FAILED": MemberFailed,
    "LEFT": MemberLeft,
    "FORGOTTEN": MemberForgotten,
}


def to_member_event(name: str, state: str, up_event: MemberUp | None) -> Event | None:
    """Return what a member's new state means, by gossip's own name for it; `life`: what is known of one that is up."""
    return _EVENTS_BY_STATE[state](name) if state in _EVENTS_BY_STATE else up_event


def to_gossip_event(name: str, key: str, value: bytes | None) -> GossipReceived | None:
    """Return what a member has published, if the machine is to know it."""
    return GossipReceived(name, key, value) if key in SCHEDULER_KEYS and value is not None else None


def encode_gossip(value: LeaderStatus | Load | Report | OverflowLabels) -> bytes:
    return msgspec.msgpack.encode(value)


def decode_gossip(value: bytes, kind: type[G]) -> G:
    """Decode what a node has published; raises BadMessage."""
    if kind is Report and len(value) > REPORT_BYTES_MAX:
        raise BadMessage(f"The report has {len(value)} bytes, but the limit is {REPORT_BYTES_MAX}.")
    try:
        return cast("G", _decoders[kind].decode(value))
    except msgspec.MsgspecError as error:
        raise BadMessage(f"Cannot decode the gossiped {kind.__name__}: {error}.") from error


def with_labels(report: Report, overflow: OverflowLabels | None) -> Report:
    """Return a report with the labels that were told beside it."""
    if overflow is None or overflow.boot_epoch != report.boot_epoch or not overflow.labels:
        return report
    return msgspec.structs.replace(report, labels=tuple(sorted({*report.labels, *overflow.labels})))


def load_of(report: Report, since: int) -> Load:
    """Return what has changed since that report, which was gossiped as a whole."""
    return Load(report.boot_epoch, since, *(getattr(report, name) for name in LOAD_FIELDS))


def with_load(report: Report | None, load: Load) -> Report | None:
    """Return the report that a load makes of the one that is known; None if it is none's, or an older one's."""
    if report is None or report.boot_epoch != load.boot_epoch or not load.since <= report.sequence < load.sequence:
        return None
    changed = {name: getattr(load, name) for name in LOAD_FIELDS}
    return msgspec.structs.replace(report, **changed, ends=report.ends if report.committed == load.committed else ())
