"""Shrink a node's report for gossip, where a key and its value must fit in one packet.

Labels describe a node's capabilities. Every release adds some, and operators add their own. Labels that do not fit in
the report are published under a separate key. Capabilities are moved out first, and the operators' labels last.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

import msgspec

from scheduler.model.errors import InvalidSpec
from scheduler.model.gossip import REPORT_BYTES_MAX, Labels, encode_gossip
from scheduler.model.gpu_packing import as_whole_gpus
from scheduler.model.gpus import without_internal
from scheduler.model.report import Report
from scheduler.model.resources import WHOLE, Resources
from scheduler.placement.affinity import digest_tags
from scheduler.placement.requirements import is_capability_label, is_volume_state_label

SPARE_BYTES = 200
"""Bytes reserved for fields that grow later: larger numbers, the clock and the node's current fault."""
GPU_BYTES = 400
"""Bytes that a node leaves for the sizes of its GPUs and for eight shared ones, if its labels allow that."""
OVERFLOW_BYTES_MAX = 510
"""This must grow with the built-in labels, so that the operators' labels still fit after an upgrade."""


class LabelSplit(NamedTuple):
    """A node's labels, split into those in its report (`inline`) and those published separately (`overflow`)."""

    labels: Labels = ()
    inline: Labels = ()
    overflow: Labels = ()


def split_labels(report: Report) -> LabelSplit:
    """Split a report's labels so that the report fits in a packet. Raises InvalidSpec if they are too large.

    The state of a host volume can change at any time, which must not stop the agent. Its labels are therefore omitted
    if necessary, the longest first. The node still refuses the tasks that they would have kept away.
    """
    published = report
    optional = (label for label in report.labels if is_volume_state_label(label[0]))
    for longest in sorted(optional, key=lambda label: -len("".join(label))):
        with suppress(InvalidSpec):
            return _split(published)._replace(labels=report.labels)
        others = tuple(label for label in published.labels if label != longest)
        published = msgspec.structs.replace(published, labels=others)
    return _split(published)._replace(labels=report.labels)


def labels_fit(node: str, allocatable: Resources, labels: Mapping[str, str]) -> bool:
    """Return whether a node can publish labels, before it has a report. The result errs towards False."""
    large = 1 << 62  # The excess stands for the optional fields of a real report.
    report = Report(node, large, large, large, allocatable, allocatable + WHOLE, labels=tuple(labels.items()))
    try:
        split_labels(report)
    except InvalidSpec:
        return False
    return True


def _split(report: Report) -> LabelSplit:
    # The load is part of SPARE_BYTES. Counting it twice would stop an agent from restarting while tasks are running.
    idle = msgspec.structs.replace(report, committed=Resources(), used=Resources(), containers=0, spare=None)
    bare = msgspec.structs.replace(idle, ends=(), tiers=(), trouble="", failing=None, sites=None, drain_unix_s=None)
    bare = msgspec.structs.replace(bare, runs="", all_runs="", runs_digest=None, withdrawn=(), withdrawals=())
    bare = msgspec.structs.replace(bare, allocatable=without_internal(report.allocatable))
    excess = len(encode_gossip(bare)) + SPARE_BYTES - REPORT_BYTES_MAX
    # Labels that fit before an upgrade must still fit, so the space for GPUs is not required.
    wanted = GPU_BYTES if bare.allocatable != report.allocatable else 0
    overflow: set[tuple[str, str]] = set()
    remaining_bytes = OVERFLOW_BYTES_MAX
    for label in sorted(report.labels, key=lambda label: not is_capability_label(label[0])):
        size = len(msgspec.msgpack.encode(label))
        if excess + wanted > 0 and size <= remaining_bytes:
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


def encode_bounded(report: Report) -> bytes:
    """Encode a report, dropping optional fields if it is too large to gossip."""
    no_tags: dict[str, object] = {}
    if report.runs:
        no_tags = {"runs": "", "runs_digest": digest_tags(report.all_runs or report.runs)}
    report = msgspec.structs.replace(report, all_runs="")
    value = encode_gossip(report)
    if len(value) <= REPORT_BYTES_MAX:
        return value
    whole = as_whole_gpus(report.committed)
    # Expected releases only help planning, and the leader gets them directly. The free capacity must always be sent.
    reductions: tuple[dict[str, object], ...] = (
        {"ends": (), "tiers": ()},
        {"withdrawals": ()},
        no_tags,
        {"trouble": "", "failing": None, "drain_unix_s": None},
        {"committed": whole},
        {"spare": None, "sites": None, "gpu_load": None},
        {"runs_digest": None, "withdrawn": ()},
        {"committed": without_internal(whole), "allocatable": without_internal(report.allocatable)},
    )
    for cleared_fields in reductions:
        if len(value) > REPORT_BYTES_MAX:
            report = msgspec.structs.replace(report, **cleared_fields)
            value = encode_gossip(report)
    return value
