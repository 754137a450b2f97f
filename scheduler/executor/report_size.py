"""Shortens a node's report for gossip, where a name and its value have to fit into one packet.

A node says in labels what it can do, and every release adds some; operators add theirs. What a report has no room for
is told beside it. Nodes of the first release don't hear that, so what they never ask for goes there first, and what
operators place by last.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from scheduler.model.errors import InvalidSpec
from scheduler.model.gossip import REPORT_BYTES_MAX, Labels, encode_gossip
from scheduler.model.report import Report
from scheduler.model.spec.user import HOST
from scheduler.model.task_range import RANGES
from scheduler.placement.requirements import (
    DISK,
    IMAGES,
    MAXIMUM,
    PROCESSES,
    PULLS,
    SERVICES,
    VERSION,
    is_capability_label,
)

SPARE_BYTES = 200
"""Reserved for fields that grow later: larger numbers, the clock, and the node's present trouble."""
OVERFLOW_BYTES_MAX = 400
_NEWER_LABELS = frozenset({HOST, IMAGES, PROCESSES, PULLS, RANGES, SERVICES, VERSION, f"{MAXIMUM}{DISK}"})
"""Labels that the first release knows nothing of."""


class LabelSplit(NamedTuple):
    """A node's labels: those in its report, and those beside it."""

    labels: Labels = ()
    inline: Labels = ()
    overflow: Labels = ()


def split_labels(report: Report) -> LabelSplit:
    """Share a report's labels out; raises InvalidSpec where there are too many."""
    bare = msgspec.structs.replace(report, ends=(), runs="", tiers=(), trouble="")
    excess = len(encode_gossip(bare)) + SPARE_BYTES - REPORT_BYTES_MAX
    overflow: set[tuple[str, str]] = set()
    remaining_bytes = OVERFLOW_BYTES_MAX
    for label in sorted(report.labels, key=_overflow_order):
        size = len(msgspec.msgpack.encode(label))
        if excess > 0 and size <= remaining_bytes:
            overflow.add(label)
            excess -= size
            remaining_bytes -= size
    if excess > 0:
        raise InvalidSpec(
            "labels",
            len(report.labels),
            f"The labels exceed the size that a node can publish by {excess} bytes. Remove or shorten some labels.",
        )
    inline = tuple(label for label in report.labels if label not in overflow)
    return LabelSplit(report.labels, inline, tuple(sorted(overflow)))


def _overflow_order(label: tuple[str, str]) -> tuple[bool, bool]:
    return label[0] not in _NEWER_LABELS, not is_capability_label(label[0])


def encode_bounded(report: Report) -> bytes:
    """Encode a report, without its optional parts if it is too long to be gossiped."""
    value = encode_gossip(report)
    # Expected releases only help planning, and the leader gets them directly. What is free must get through.
    for without in ({"ends": (), "tiers": ()}, {"runs": ""}, {"trouble": ""}):
        if len(value) > REPORT_BYTES_MAX:
            report = msgspec.structs.replace(report, **without)
            value = encode_gossip(report)
    return value
