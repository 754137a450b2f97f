"""Report the quota usage of a home's live attempts to the queue leader whenever it changes."""

from __future__ import annotations

from collections.abc import Hashable, Iterable

from scheduler.core.effects import Effects
from scheduler.core.retransmit import Retransmitter
from scheduler.home.jobs import Job
from scheduler.model.messages import Draws, QuotaUsage
from scheduler.model.resources import Resources
from scheduler.settings.quotas import quota_demands
from scheduler.settings.shared import Component, Shared


class QuotaReporter(Component):
    """Sums the quota usage of one home's live attempts and sends it to the leader."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._demands: dict[int, Draws] = {}
        self._sums: dict[str, Resources] = {}
        self._version = 0
        self._sent: dict[str, int] = {}
        self._usage: Retransmitter[Hashable] = self._retransmitter("quota_usage", self._send_pending)

    def demands(self, job: Job) -> Draws:
        """Return (quota name, amount) for each quota that one task of the job uses, or its whole gang."""
        return quota_demands(self._settings, job.record.owner, job.spec)

    def update_job(self, job: Job) -> None:
        """Update a job's quota usage after a change of the job or of the settings."""
        live = job.slots
        used = quota_demands(self._settings, job.record.owner, job.spec, live) if live else ()
        old = self._demands.get(job.id, ())
        if used == old:
            return
        for draws, sign in ((old, -1), (used, 1)):
            for name, amount in draws:
                self._sums[name] = self._sums.get(name, Resources()) + amount * sign
                self._usage.send(self._view.leader, name)
        if used:
            self._demands[job.id] = used
        else:
            self._demands.pop(job.id, None)

    def resend_all(self) -> None:
        """Send this home's usage of all quotas to the queue leader again."""
        for name in self._sums:
            self._usage.send(self._view.leader, name)

    def on_leader_changed(self, old_leader: str) -> None:
        """Start reporting this home's quota usage to the new queue leader instead of `old_leader`."""
        self._usage.forget(old_leader)
        self.resend_all()

    def send_now(self, fx: Effects, leader: str, names: Iterable[str]) -> None:
        """Send the usage of these quotas immediately, ahead of messages about the jobs that use them."""
        self._send_pending(fx, leader, list(names))

    def on_quota_usage_ack(self, leader: str, quota: str, version: int) -> None:
        if version == self._sent.get(quota):
            self._usage.acknowledge(leader, quota)

    def on_up(self, node: str) -> None:
        """Resend the unacknowledged reports to a node that has returned, if it is the leader."""
        self._usage.resend_all(node)

    def flush(self, fx: Effects) -> None:
        self._usage.flush(fx)

    def _send_pending(self, fx: Effects, leader: str, names: Iterable[Hashable]) -> None:
        self._version += 1
        for name in names:
            text = str(name)
            self._sent[text] = self._version
            fx.send(leader, QuotaUsage(text, self._boot_epoch, self._version, self._sums.get(text, Resources())))
