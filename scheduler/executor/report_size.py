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
BEYOND_BYTES_MAX = 400
_LATER = frozenset({HOST, IMAGES, PROCESSES, PULLS, RANGES, SERVICES, VERSION, f"{MAXIMUM}{DISK}"})
"""Labels that the first release knows nothing of."""


class LabelRoom(NamedTuple):
    """A node's labels: those in its report, and those beside it."""

    labels: Labels = ()
    within: Labels = ()
    beyond: Labels = ()


def room_for_labels(report: Report) -> LabelRoom:
    """Share a report's labels out; raises InvalidSpec where there are too many."""
    bare = msgspec.structs.replace(report, ends=(), runs="", tiers=(), trouble="")
    excess = len(encode_gossip(bare)) + SPARE_BYTES - REPORT_BYTES_MAX
    beyond: set[tuple[str, str]] = set()
    room = BEYOND_BYTES_MAX
    for label in sorted(report.labels, key=_first_to_go):
        size = len(msgspec.msgpack.encode(label))
        if excess > 0 and size <= room:
            beyond.add(label)
            excess -= size
            room -= size
    if excess > 0:
        raise InvalidSpec(
            "labels",
            len(report.labels),
            f"The labels exceed the size that a node can publish by {excess} bytes. Remove or shorten some labels.",
        )
    within = tuple(label for label in report.labels if label not in beyond)
    return LabelRoom(report.labels, within, tuple(sorted(beyond)))


def _first_to_go(label: tuple[str, str]) -> tuple[bool, bool]:
    return label[0] not in _LATER, not is_capability_label(label[0])


def within_bounds(report: Report) -> bytes:
    """Encode a report, without its optional parts if it is too long to be gossiped."""
    value = encode_gossip(report)
    # Expected releases only help planning, and the leader gets them directly. What is free must get through.
    for without in ({"ends": (), "tiers": ()}, {"runs": ""}, {"trouble": ""}):
        if len(value) > REPORT_BYTES_MAX:
            report = msgspec.structs.replace(report, **without)
            value = encode_gossip(report)
    return value
