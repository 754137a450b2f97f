"""Decide when to gossip this node's report, and whether to send all of it.

Urgent changes, such as a drain, a fault or new labels, are published at once. Load changes are rate-limited, with an
interval that grows with the cluster (see `core/report_interval.py`). They are sent as a load-only update, a fifth of
the size of a full report.

The queue leader and the home nodes of this node's tasks get reports directly and do not wait for gossip. This module
does not build reports.
"""

from collections.abc import Callable
from math import inf

import msgspec

from scheduler.core.effects import Effects
from scheduler.core.report_interval import busy_interval_s, idle_interval_s
from scheduler.executor.report_size import LabelSplit, encode_bounded, split_labels
from scheduler.model.actions import Publish
from scheduler.model.gossip import LABELS_KEY, LOAD_KEY, REPORT_KEY, OverflowLabels, encode_gossip, load_of
from scheduler.model.gpus import is_internal
from scheduler.model.report import NO_SITES, Report
from scheduler.model.resources import Resources
from scheduler.settings.shared import Component, Shared

CHANGE_PERMILLE = 50
"""A load change above this fraction of the allocatable capacity is gossiped without waiting for the idle interval."""

TIMER = ("report", None)
LOADS_MAX = 64
"""Maximum number of load-only updates between two full reports."""
LOAD_EXTRAS_MAX = 12
"""With more committed resources, such as many shared GPUs, only a full report can be shrunk to fit into a packet."""
BURST_REPORTS = 8
SUSTAINED_INTERVAL_S = 1.0
"""In a cluster of any size, this interval applies after a burst, so that gossip does not grow with the rate of jobs."""


class ReportGossip(Component):
    """Gossips the reports of one node.

    `with_clock` returns the latest report, stamped with the current time.
    """

    def __init__(self, shared: Shared, with_clock: Callable[[Effects], Report]) -> None:
        super().__init__(shared)
        self._with_clock = with_clock
        self._last_full: Report | None = None
        self._published: Report | None = None
        self._published_s = -inf
        self._burst_restored_s = -inf
        """The time at which a whole burst of reports is allowed again."""
        self._loads = 0
        self._label_split = LabelSplit()

    def force_full_report(self) -> None:
        """Make the next report go out in full and without delay."""
        self._last_full = self._published = None

    def offer(self, fx: Effects, report: Report) -> None:
        """Gossip a new report, now or when the rate limit allows, if it differs enough from the last published one."""
        if (
            self._last_full is None
            or self._published is None
            or _urgent_fields(report) != _urgent_fields(self._last_full)
        ):
            self._publish(fx, report)
        elif self._differs(report, self._published):
            due_s = self._published_s + busy_interval_s(self._config, self._view.alive_count)
            due_s = max(due_s, self._burst_restored_s - (BURST_REPORTS - 1) * SUSTAINED_INTERVAL_S)
            if fx.now >= due_s:
                self._publish(fx, report)
            elif (self._timers.due_s(TIMER) or inf) > due_s:
                self._timers.set(TIMER, due_s)

    def on_timer(self, fx: Effects, report: Report) -> None:
        """Publish the report if a rate-limited change is due or the last published report is old."""
        quiet_until_s = self._published_s + idle_interval_s(self._config, self._view.alive_count)
        if self._published is None or fx.now >= quiet_until_s or self._differs(report, self._published):
            self._publish(fx, report)
        else:
            self._timers.set(TIMER, quiet_until_s)

    def _differs(self, report: Report, published: Report) -> bool:
        if report.committed.extra != published.committed.extra and _shared_gpus(report) != _shared_gpus(published):
            return True
        amounts = (
            (report.committed, published.committed),
            (report.permitted, published.permitted),
            (report.used, published.used),
            (_usable_headroom(report), _usable_headroom(published)),
            (_site_growth(report), _site_growth(published)),
        )
        for dimension, allocatable in report.allocatable.items():
            threshold = allocatable * CHANGE_PERMILLE // 1000
            for new, old in amounts:
                if abs(new.get(dimension) - old.get(dimension)) > threshold:
                    return True
        return False

    def _publish(self, fx: Effects, report: Report) -> None:
        is_rate_limited = busy_interval_s(self._config, self._view.alive_count) > 0
        if (
            is_rate_limited
            and self._last_full is not None
            and self._loads < LOADS_MAX
            and len(report.committed.extra) <= LOAD_EXTRAS_MAX
            and _non_load_fields(report) == _non_load_fields(self._last_full)
        ):
            self._loads += 1
            load = load_of(self._with_clock(fx), self._last_full.sequence)
            fx.act(Publish(LOAD_KEY, encode_gossip(load), load=True))
        else:
            is_routine = self._last_full is not None and _urgent_fields(report) == _urgent_fields(self._last_full)
            self._last_full = report
            self._loads = 0
            self._publish_labels(fx, report)
            published = msgspec.structs.replace(self._with_clock(fx), labels=self._label_split.inline)
            fx.act(Publish(REPORT_KEY, encode_bounded(published), load=is_routine))
        self._published = report
        self._published_s = fx.now
        # Urgent reports ignore the limit, and must not delay later ones without bound.
        restored_s = max(self._burst_restored_s, fx.now) + SUSTAINED_INTERVAL_S
        self._burst_restored_s = min(restored_s, fx.now + BURST_REPORTS * SUSTAINED_INTERVAL_S)
        self._timers.set(TIMER, fx.now + idle_interval_s(self._config, self._view.alive_count))

    def _publish_labels(self, fx: Effects, report: Report) -> None:
        """Publish the labels that do not fit in the report. They are sent ahead of the report."""
        previous = self._label_split
        if report.labels != previous.labels:
            self._label_split = split_labels(report)
        if self._label_split.overflow != previous.overflow:
            overflow = OverflowLabels(report.boot_epoch, self._label_split.overflow)
            fx.act(Publish(LABELS_KEY, encode_gossip(overflow)))


def _shared_gpus(report: Report) -> list[tuple[str, int]]:
    return [(name, amount) for name, amount in report.committed.extra if is_internal(name)]


def _usable_headroom(report: Report) -> Resources:
    """Return the headroom up to the free capacity. Changes above that affect few placements, so they can wait."""
    headroom = report.headroom
    free = report.free
    return Resources(min(headroom.cpu_milli, free.cpu_milli), min(headroom.memory_bytes, free.memory_bytes))


def _site_growth(report: Report) -> Resources:
    return Resources(memory_bytes=(report.sites or NO_SITES).growth_bytes)


def _urgent_fields(report: Report) -> tuple[object, ...]:
    """Return the fields whose changes must be published at once."""
    faults = report.trouble, report.failing, report.withdrawals
    return report.largest, report.labels, report.accepting, report.draining, report.drain_unix_s, faults


def _non_load_fields(report: Report) -> tuple[object, ...]:
    """Return the report fields whose change requires gossiping a full report rather than a load update.

    Fields that only the queue leader needs are omitted, because the leader receives them directly.
    """
    tags = report.runs, report.runs_digest
    return *_urgent_fields(report), tags, report.orphans, report.clock_off_s, report.gpu_reserve
