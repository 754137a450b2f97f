"""A node as another one sees it: what gossip and its reports say, and what is planned for it since."""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Hashable
from dataclasses import dataclass, field

from scheduler.model.gossip import OverflowLabels
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.timeline import Timeline
from scheduler.placement.affinity import RUNNING_TAGS, merge_tags


class Membership(enum.StrEnum):
    """What gossip says of a node; `unheard` until it says anything."""

    UNHEARD = "unheard"
    ALIVE = "alive"
    DOWN = "down"
    FAILED = "failed"
    LEFT = "left"


@dataclass(slots=True)
class Node:
    """One node in this view. `largest`: the most that it could take, were it empty; `free`: what its report leaves,
    less the claims on it; `in_flight` has the claims: when what is claimed ends, on this node's clock (infinity: not
    known), and how much it is. `coming`: the tags of what is claimed; with the reported ones they are the label `RUNS`,
    which is changed in place. `timelines`: those that it answers for as a home.
    """

    name: str
    number: int = 0
    membership: Membership = Membership.UNHEARD
    report: Report | None = None
    overflow_labels: OverflowLabels | None = None
    largest: Resources = field(default_factory=Resources)
    claimed: Resources = field(default_factory=Resources)
    free: Resources = field(default_factory=Resources)
    labels: dict[str, str] = field(default_factory=dict)
    images: frozenset[bytes] = frozenset()
    in_flight: dict[Hashable, tuple[float, Resources]] = field(default_factory=dict)
    claimed_tags: Counter[str] = field(default_factory=Counter)
    timelines: tuple[Timeline, ...] = ()

    @property
    def alive(self) -> bool:
        """Whether its agent answers."""
        return self.membership is Membership.ALIVE

    @property
    def usable(self) -> bool:
        """Whether tasks may be offered to it at all."""
        return self.alive and self.report is not None and self.report.accepting

    def set_report(self, report: Report) -> None:
        """Believe a newer report."""
        old, self.report = self.report, report
        self.number = report.number
        self.largest = report.largest
        if old is None or old.labels != report.labels:
            self.labels = {"node": report.node, **dict(report.labels)}
        self.update_tags()
        self.update_free()

    def update_tags(self) -> None:
        runs = merge_tags(self.report.runs if self.report is not None else "", self.claimed_tags)
        if runs or RUNNING_TAGS in self.labels:
            self.labels[RUNNING_TAGS] = runs

    def update_free(self) -> None:
        if self.report is not None:
            self.free = self.report.free - self.claimed


UNKNOWN = Node("")
"""Stands for nodes never heard of."""
