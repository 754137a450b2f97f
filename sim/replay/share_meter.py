"""Meter the fair-share usage of running jobs in a replay.

The rates and the decay come from `scheduler.home.usage`. A home node sums all of its daily totals for each report,
which would dominate a replay. Only the ratios between owners matter, so this module instead expresses all usage as of
noon on the current day. The usage of an idle owner then stays constant, and need not be reported again.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from scheduler.home.usage import DAY_S, UsageKey, charges_s, interval_usage
from scheduler.model.job import JobSpec
from scheduler.model.usage import UsageTotals
from scheduler.queue.fair_share import Charge, Owner
from scheduler.settings.billing import billing_weights
from scheduler.settings.store import ClusterSettings


def usage_row(
    settings: ClusterSettings, user: str, spec: JobSpec, task_s: float, unix_s: float
) -> tuple[UsageKey, UsageTotals]:
    """Return what a home node adds to its daily totals when a job's tasks have run for `task_s` together."""
    queueing = spec.queueing
    weights = billing_weights(settings, queueing.partition)
    used = interval_usage(weights, spec.request, task_s, result=None, attempts=0)
    return UsageKey(int(unix_s // DAY_S), queueing.account, user, queueing.qos), used


def charge_rate(settings: ClusterSettings, user: str, spec: JobSpec) -> float:
    """Return the fair-share usage of a running task per second."""
    row = usage_row(settings, user, spec, task_s=1.0, unix_s=0.0)
    return sum(charges_s(settings, (row,), unix_s=0.0).values())


@dataclass(slots=True)
class _Usage:
    earlier_s: float = 0.0
    today_s: float = 0.0
    rate: float = 0.0
    jobs: int = 0
    counted_until_s: float = 0.0

    def count_until(self, now_s: float) -> None:
        self.today_s += self.rate * (now_s - self.counted_until_s)
        self.counted_until_s = now_s


class ShareMeter:
    """The usage of all owners."""

    def __init__(self, half_life_s: float, begin_unix_s: float) -> None:
        self._half_life_s = half_life_s
        self._midnight_s = DAY_S - begin_unix_s % DAY_S
        self._owners: dict[Owner, _Usage] = {}
        self._changing: dict[Owner, _Usage] = {}

    def seed(self, charges: Iterable[Charge]) -> None:
        """Add the usage from before the replay."""
        for account, user, charge_s in charges:
            self._current(0.0, (account, user)).earlier_s += charge_s

    def start(self, now_s: float, owner: Owner, rate: float) -> None:
        usage = self._current(now_s, owner)
        usage.jobs += 1
        usage.rate += rate

    def stop(self, now_s: float, owner: Owner, rate: float) -> None:
        usage = self._current(now_s, owner)
        usage.jobs -= 1
        usage.rate = usage.rate - rate if usage.jobs else 0.0  # Rounding errors must not accumulate.

    def changed(self, now_s: float) -> list[Charge]:
        """Return the charges that have changed since the last call."""
        self._close_days(now_s)
        until_noon_s = self._midnight_s - DAY_S / 2 - now_s
        today_weight = self._decay(until_noon_s)
        charges = []
        for owner, usage in list(self._changing.items()):
            usage.count_until(now_s)
            charges.append((*owner, usage.earlier_s + usage.today_s * today_weight))
            if not usage.jobs and (until_noon_s <= 0 or not usage.today_s):
                del self._changing[owner]
        return charges

    def _current(self, now_s: float, owner: Owner) -> _Usage:
        if now_s >= self._midnight_s:
            self._close_days(now_s)
        usage = self._owners.get(owner)
        if usage is None:
            usage = self._owners[owner] = _Usage()
        usage.count_until(now_s)
        self._changing[owner] = usage
        return usage

    def _close_days(self, now_s: float) -> None:
        while now_s >= self._midnight_s:
            is_idle = not any(usage.jobs for usage in self._owners.values())
            days = 1 + (now_s - self._midnight_s) // DAY_S if is_idle else 1
            decay = self._decay(days * DAY_S)
            for usage in self._owners.values():
                usage.count_until(self._midnight_s)
                usage.earlier_s = (usage.earlier_s + usage.today_s) * decay
                usage.today_s = 0.0
            self._changing = dict(self._owners)
            self._midnight_s += days * DAY_S

    def _decay(self, since_noon_s: float) -> float:
        return UsageKey(day=0, account="", user="").decay(DAY_S / 2 + since_noon_s, self._half_life_s)
