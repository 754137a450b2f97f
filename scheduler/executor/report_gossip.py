"""Decides when this node's report is gossiped, and how much of it.

What others have to know (it is drained, something is wrong, its labels) is told at once. How full the node is waits for
its turn, which comes less often the more nodes there are (`core/report_interval.py`); then only that is told, in a
fifth of
the bytes. The leader and the homes of this node's tasks do not wait for gossip. May not know how a report is built.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

import msgspec

from scheduler.core.effects import Effects
from scheduler.core.report_interval import busy_s, quiet_s
from scheduler.executor.report_size import LabelRoom, room_for_labels, within_bounds
from scheduler.model.actions import Publish
from scheduler.model.gossip import LABELS_KEY, LOAD_KEY, REPORT_KEY, FurtherLabels, encode_gossip, load_of
from scheduler.model.report import Report
from scheduler.settings.shared import Part, Shared

CHANGE_PERMILLE = 50
"""A change of this share of allocatable is gossiped at once rather than at the interval."""

TIMER = ("report", None)
LOADS_MAX = 64
"""How many times a node gossips only its load before it gossips its whole report again."""


class ReportGossip(Part):
    """Gossips one node's reports. `with_clock` returns the newest one with the present clock."""

    def __init__(self, shared: Shared, with_clock: Callable[[Effects], Report]) -> None:
        super().__init__(shared)
        self._with_clock = with_clock
        self._whole: Report | None = None
        self._told: Report | None = None
        self._told_s = -inf
        self._loads = 0
        self._room = LabelRoom()

    def tell_whole(self) -> None:
        """Send the next report whole, and at once."""
        self._whole = self._told = None

    def offer(self, fx: Effects, report: Report) -> None:
        """Gossip a new report, now or when it is this node's turn, if it differs enough from what others know."""
        if self._whole is None or self._told is None or _policy(report) != _policy(self._whole):
            self._tell(fx, report)
        elif self._differs(report, self._told):
            turn_s = self._told_s + busy_s(self._config, self._view.living)
            if fx.now >= turn_s:
                self._tell(fx, report)
            elif (self._timers.due_s(TIMER) or inf) > turn_s:
                self._timers.set(TIMER, turn_s)

    def on_timer(self, fx: Effects, report: Report) -> None:
        """It is this node's turn, or its last report is old."""
        quiet_until_s = self._told_s + quiet_s(self._config, self._view.living)
        if self._told is None or fx.now >= quiet_until_s or self._differs(report, self._told):
            self._tell(fx, report)
        else:
            self._timers.set(TIMER, quiet_until_s)

    def _differs(self, report: Report, told: Report) -> bool:
        for dimension, most in report.allocatable.items():
            threshold = most * CHANGE_PERMILLE // 1000
            for new, old in (
                (report.committed, told.committed), (report.permitted, told.permitted), (report.used, told.used)
            ):  # fmt: skip
                if abs(new.get(dimension) - old.get(dimension)) > threshold:
                    return True
        return False

    def _tell(self, fx: Effects, report: Report) -> None:
        paced = busy_s(self._config, self._view.living) > 0
        if paced and self._whole is not None and self._loads < LOADS_MAX and _rest(report) == _rest(self._whole):
            self._loads += 1
            fx.act(Publish(LOAD_KEY, encode_gossip(load_of(self._with_clock(fx), self._whole.sequence)), load=True))
        else:
            load = self._whole is not None and _policy(report) == _policy(self._whole)
            self._whole, self._loads = report, 0
            self._tell_labels(fx, report)
            told = msgspec.structs.replace(self._with_clock(fx), labels=self._room.within)
            fx.act(Publish(REPORT_KEY, within_bounds(told), load))
        self._told, self._told_s = report, fx.now
        self._timers.set(TIMER, fx.now + quiet_s(self._config, self._view.living))

    def _tell_labels(self, fx: Effects, report: Report) -> None:
        """Publish the labels that the report has no room for, before the report."""
        former = self._room
        if report.labels != former.labels:
            self._room = room_for_labels(report)
        if self._room.beyond != former.beyond:
            further = FurtherLabels(report.boot_epoch, self._room.beyond)
            fx.act(Publish(LABELS_KEY, encode_gossip(further)))


def _policy(report: Report) -> tuple[object, ...]:
    """What others have to know at once."""
    return report.largest, report.labels, report.accepting, report.draining, report.trouble


def _rest(report: Report) -> tuple[object, ...]:
    """The fields that only a whole report has, without those that only the leader needs: it gets them directly."""
    return *_policy(report), report.runs, report.orphans, report.clock_off_s
