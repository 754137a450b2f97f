"""Track decayed CPU usage per owner, as home nodes do for fair share (`scheduler.home.usage`).

Usage is summed per day and halves with every half-life. Only the ratios between owners matter, so all values are
expressed as of noon on the current day. The values of idle owners therefore stay constant during a day and need not be
reported again.
"""

from __future__ import annotations

from collections.abc import Iterable

from scheduler.home.usage import DAY_S
from scheduler.queue.fair_share import Charge, Owner


class Charges:
    def __init__(self, half_life_s: float, begin_unix_s: float) -> None:
        self._half_life_s = half_life_s
        self._begin_unix_s = begin_unix_s
        self._day = int(begin_unix_s // DAY_S)
        self._earlier: dict[Owner, float] = {}
        self._today: dict[Owner, float] = {}
        self._changed: dict[Owner, None] = {}
        self._reported_before_noon = False

    def add(self, now_s: float, owner: Owner, core_s: float) -> None:
        self._advance_day(now_s)
        self._today[owner] = self._today.get(owner, 0.0) + core_s
        self._changed[owner] = None

    def changed(self, now_s: float) -> list[Charge]:
        """Return the charges that have changed since the last call.

        Before noon, today's usage is weighted slightly less.
        """
        self._advance_day(now_s)
        until_noon_s = (self._day + 0.5) * DAY_S - self._begin_unix_s - now_s
        owners: Iterable[Owner] = self._today if until_noon_s > 0 or self._reported_before_noon else self._changed
        self._reported_before_noon = until_noon_s > 0
        weight = self._decay_factor(max(0.0, until_noon_s))
        charges = [
            (*owner, self._earlier.get(owner, 0.0) + self._today.get(owner, 0.0) * weight)
            for owner in dict.fromkeys((*owners, *self._changed))
        ]
        self._changed.clear()
        return charges

    def _advance_day(self, now_s: float) -> None:
        """If the day has changed, merge the previous day into the history and decay it to noon of the new day."""
        day = int((self._begin_unix_s + now_s) // DAY_S)
        if day == self._day:
            return
        decay = self._decay_factor((day - self._day) * DAY_S)
        for owner, core_s in self._today.items():
            self._earlier[owner] = self._earlier.get(owner, 0.0) + core_s
        self._earlier = {owner: core_s * decay for owner, core_s in self._earlier.items()}
        self._changed = dict.fromkeys(self._earlier)
        self._today = {}
        self._day = day

    def _decay_factor(self, age_s: float) -> float:
        return float(0.5 ** (age_s / self._half_life_s))
