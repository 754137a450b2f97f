"""Limit the number of concurrent requests in total, per site and per user."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from node.base.http.refusals import Refused
from scheduler.core.shares import is_below_threshold

FULL_RETRY_S = 2.0


class ConcurrencyLimits:
    """A concurrency limit with a total maximum and a maximum per key."""

    def __init__(self, subject: str, setting: str, total_max: int, each_setting: str, each_max: int) -> None:
        self._subject = subject
        self._setting = setting
        self._total_max = total_max
        self._each_setting = each_setting
        self._each_max = each_max
        self._taken: Counter[str] = Counter()
        self._by_owner: Counter[str] = Counter()
        self.count = 0

    def __contains__(self, key: str) -> bool:
        return key in self._taken

    @contextmanager
    def slot(self, key: str, owner: str | None = None) -> Iterator[None]:
        """Hold a slot for the duration of the context.

        Raises Refused if no slot is free, or if `owner` already has its fair share.
        """
        if self.count >= self._total_max:
            raise _full(f"{self._subject}: {self.count} in total", self._setting)
        if self._taken[key] >= self._each_max:
            raise _full(f"{self._subject}: {self._taken[key]} for {key}", self._each_setting)
        if owner is not None and not is_below_threshold(self._by_owner[owner], self.count, self._total_max):
            raise _full(f"{self._subject}: {self._by_owner[owner]} for one user, {self.count} in total", self._setting)
        self._taken[key] += 1
        self._by_owner[owner or ""] += 1
        self.count += 1
        try:
            yield
        finally:
            self.count -= 1
            for counts, name in ((self._taken, key), (self._by_owner, owner or "")):
                counts[name] -= 1
                if not counts[name]:
                    del counts[name]


def _full(limited: str, setting: str) -> Refused:
    return Refused(
        503, "busy", f"Too many {limited}. The limit is set by {setting}. Try again shortly.", retry_s=FULL_RETRY_S
    )
