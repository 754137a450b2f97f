"""The values that a scheduler publishes by gossip, and the conversion of gossip updates into scheduler events."""

from typing import cast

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
from scheduler.model.gpu_usage import GpuLoad
from scheduler.model.report import Report, SiteLoad
from scheduler.model.resources import Resources


class LeaderStatus(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The status that the queue leader publishes under the key "leader"."""

    epoch: int
    waiting: int
    sole_job: int = 0
    """The id of the job in the queue if there is exactly one. Otherwise 0."""

    def has_rival_for(self, job: int) -> bool:
        """Return whether a job other than `job` may be waiting."""
        return self.waiting > 0 and self.sole_job != job


class Load(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A node's current load, published under the key "load".

    A load is a delta. All other fields are as in the node's full report with the sequence number `since`, or in a newer
    one.
    """

    boot_epoch: int
    since: int
    sequence: int
    committed: Resources
    used: Resources
    cpu_ratio_permille: int
    memory_ratio_permille: int
    containers: int
    unix_s: int
    spare: tuple[int, int] | None = None
    sites: SiteLoad | None = None
    gpu_load: GpuLoad | None = None


LOAD_FIELDS = Load.__struct_fields__[2:]
"""The fields that `Load` shares with `Report`."""
Labels = tuple[tuple[str, str], ...]


class OverflowLabels(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The labels that do not fit into a node's reports during this boot, published under the key "labels"."""

    boot_epoch: int
    labels: Labels


_decoders = {kind: msgspec.msgpack.Decoder(kind) for kind in (LeaderStatus, Load, OverflowLabels, Report)}
SCHEDULER_KEYS = frozenset({"report", "labels", "load", "leader", "images", "schedules", "services", "settings", "use"})
"""The keys whose values are delivered to the scheduler of every other node, including in simulations."""
LOAD_KEY = "load"
REPORT_KEY = "report"
LABELS_KEY = "labels"
REPORT_BYTES_MAX = 1_000  # Must fit into one gossip entry, with the node name.


_EVENTS_BY_STATE: dict[str, type[MemberDown | MemberFailed | MemberLeft | MemberForgotten]] = {
    "DOWN": MemberDown,
    "FAILED": MemberFailed,
    "LEFT": MemberLeft,
    "FORGOTTEN": MemberForgotten,
}


def to_member_event(name: str, state: str, up_event: MemberUp | None) -> Event | None:
    """Return the scheduler event for the node `name` entering the gossip membership state `state`.

    For a live node, this is the caller's `up_event`.
    """
    if state not in _EVENTS_BY_STATE:
        return up_event
    return _EVENTS_BY_STATE[state](name)


def to_gossip_event(name: str, key: str, value: bytes | None) -> GossipReceived | None:
    """Return the event for a value that a member published, or None if the scheduler does not need it."""
    if key in SCHEDULER_KEYS and value is not None:
        return GossipReceived(name, key, value)
    return None


def encode_gossip(value: LeaderStatus | Load | Report | OverflowLabels) -> bytes:
    return msgspec.msgpack.encode(value)


def decode_gossip[G: (LeaderStatus, Load, OverflowLabels, Report)](value: bytes, kind: type[G]) -> G:
    """Decode a value that a node published. Raises BadMessage if it is too large or malformed."""
    if kind is Report and len(value) > REPORT_BYTES_MAX:
        raise BadMessage(f"The report has {len(value)} bytes, but the limit is {REPORT_BYTES_MAX}.")
    try:
        return cast("G", _decoders[kind].decode(value))
    except msgspec.MsgspecError as error:
        raise BadMessage(f"Cannot decode the gossiped {kind.__name__}: {error}.") from error


def with_labels(report: Report, overflow: OverflowLabels | None) -> Report:
    """Return the report merged with the labels that the node published separately."""
    if overflow is None or overflow.boot_epoch != report.boot_epoch or not overflow.labels:
        return report
    return msgspec.structs.replace(report, labels=tuple(sorted({*report.labels, *overflow.labels})))


def load_of(report: Report, since: int) -> Load:
    """Return a load update, which is the frequently changing part of a node's report.

    `since` is the sequence number of the full report that the update applies to.
    """
    return Load(report.boot_epoch, since, *(getattr(report, name) for name in LOAD_FIELDS))


def with_load(report: Report | None, load: Load) -> Report | None:
    """Return a node's report with a load update applied, or None if the update is stale or for another report."""
    if report is None or report.boot_epoch != load.boot_epoch or not load.since <= report.sequence < load.sequence:
        return None
    changed = {name: getattr(load, name) for name in LOAD_FIELDS}
    releases = report.ends if report.committed == load.committed else ()
    return msgspec.structs.replace(report, **changed, ends=releases)
