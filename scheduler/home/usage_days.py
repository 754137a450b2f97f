"""The rows of one ledger's daily usage, and their sums over the past days.

A year of 10,000 users has millions of rows. Past days are therefore stored encoded, and are summed once a day, in
steps. Fair share and budgets then read one sum for each user.
"""

import zlib
from collections.abc import Iterable, Iterator, Mapping
from math import inf
from typing import NamedTuple, Protocol

import msgspec

from scheduler.core.steps import Steps, in_steps
from scheduler.model.settings import Account
from scheduler.model.usage import DayRows, UsageTotals, decode_rows, encode_rows
from scheduler.settings.associations import charged_account, qos_setting, usage_reset_unix_s
from scheduler.settings.store import ClusterSettings

DAY_S = 86_400
ROWS_PER_STEP = 500
KEYS_PER_STEP = 250
"""The batch sizes for summing rows, and for work that reads the settings. Each takes a few milliseconds."""
_DEFINED = "defined"


class UsageKey(NamedTuple):
    """Identifies a row of daily totals. `day` counts from 1970-01-01."""

    day: int
    account: str
    user: str
    qos: str = ""
    since_unix_s: int = 0
    """The time of a usage reset on that day, which starts a new row. It is 0 for the day's first row."""
    was_defined: bool = False
    """Whether an operator had defined the account. Any other name is a label for the user's default account."""
    parents: tuple[str, ...] = ()
    """The accounts above it at that time, nearest first. They keep its usage if it is deleted."""

    def heir(self, settings: ClusterSettings) -> str:
        """Return the nearest account above a deleted one that still exists, or ""."""
        return next((parent for parent in self.parents if settings.get(Account, parent) is not None), "")

    def has_lost_account(self, settings: ClusterSettings) -> bool:
        """Return whether the account was deleted, or the user has one now but had none. It must not inherit this."""
        if not self.account:
            return bool(charged_account(settings, self.user, ""))
        return self.was_defined and settings.get(Account, self.account) is None

    def reset_unix_s(self, settings: ClusterSettings) -> int:
        """Return the time at which the usage of the row's user in the paying account was last reset, or 0."""
        heir = self.heir(settings) if self.has_lost_account(settings) else ""
        return usage_reset_unix_s(settings, self.user, charged_account(settings, self.user, heir or self.account))

    @property
    def start_unix_s(self) -> int:
        return self.since_unix_s or self.day * DAY_S

    def decay(self, unix_s: float, half_life_s: float) -> float:
        """Return the weight of the row's usage at a given time."""
        midday_unix_s = (self.day + 0.5) * DAY_S
        age_s = max(0.0, unix_s - midday_unix_s)
        return float(0.5 ** (age_s / half_life_s))

    def encode(self) -> str:
        text = f"{self.day}/{self.account}/{self.user}"
        if self.qos or self.since_unix_s or self.was_defined:
            text += f"\t{self.qos}\t{self.since_unix_s}"
        if self.was_defined:
            text += "\t" + ",".join((_DEFINED, *self.parents))
        return text

    @classmethod
    def decode(cls, text: str) -> UsageKey:
        day, _, rest = text.partition("/")
        account, _, rest = rest.partition("/")
        before, _, last = rest.rpartition("\t")
        marker, *parents = last.split(",")
        was_defined = rest.count("\t") >= 3 and marker == _DEFINED
        if was_defined:
            rest = before
        user, qos, since = rest.rsplit("\t", 2) if rest.count("\t") >= 2 else (rest, "", "0")
        return cls(
            day=int(day),
            account=account,
            user=user,
            qos=qos,
            since_unix_s=int(since),
            was_defined=was_defined,
            parents=tuple(parents) if was_defined else (),
        )


class Day(Protocol):
    """One day's totals in a ledger or in the cluster store."""

    def rows(self) -> DayRows:
        """Return a copy of the totals, by their encoded `UsageKey`."""
        ...


class OpenDay(NamedTuple):
    """A day whose totals still change."""

    totals: DayRows

    def rows(self) -> DayRows:
        return self.totals.copy()


class CompressedDay(NamedTuple):
    data: bytes

    @classmethod
    def of(cls, rows: Mapping[str, UsageTotals | msgspec.Raw]) -> CompressedDay:
        return cls(zlib.compress(encode_rows(rows), level=1))

    def rows(self) -> DayRows:
        return decode_rows(zlib.decompress(self.data))


class UsageSum(NamedTuple):
    """The sum of rows whose keys differ only in the day. `key` is the last one, and `decayed` is as of that day."""

    key: UsageKey
    used: UsageTotals
    decayed: UsageTotals


class _Run:
    """Sums the consecutive rows of one payer up to the next usage reset. Only the charged counters are summed."""

    __slots__ = ("amounts", "day", "decayed", "extra", "first", "until_unix_s")

    def __init__(self, first: UsageKey, settings: ClusterSettings) -> None:
        self.first = first
        self.until_unix_s = _next_reset_unix_s(settings, first)
        self.day = first.day
        self.amounts = (0, 0, 0)
        self.decayed = (0.0, 0.0, 0.0)
        self.extra: dict[str, tuple[int, float]] = {}

    def add(self, day: int, used: UsageTotals, daily_decay: float) -> None:
        decay = daily_decay ** (day - self.day)
        self.day = day
        core, memory, charged = self.amounts
        self.amounts = (core + used.core_ms, memory + used.memory_mib_s, charged + used.charged_ms)
        cores, memories, charges = self.decayed
        self.decayed = (
            cores * decay + used.core_ms,
            memories * decay + used.memory_mib_s,
            charges * decay + used.charged_ms,
        )
        if self.extra or used.extra_ms:
            self.extra = {name: (amount, decayed * decay) for name, (amount, decayed) in self.extra.items()}
            for name, used_ms in used.extra_ms:
                amount, decayed = self.extra.get(name, (0, 0.0))
                self.extra[name] = (amount + used_ms, decayed + used_ms)

    def sum(self) -> UsageSum:
        extra = sorted(self.extra.items())
        used = _totals(self.amounts, ((name, amount) for name, (amount, _) in extra))
        decayed = _totals(self.decayed, ((name, amount) for name, (_, amount) in extra))
        return UsageSum(self.first._replace(day=self.day), used, decayed)


def _totals(amounts: Iterable[float], extra: Iterable[tuple[str, float]]) -> UsageTotals:
    core_ms, memory_mib_s, charged_ms = map(round, amounts)
    extra_ms = tuple((name, round(amount)) for name, amount in extra)
    return UsageTotals(core_ms=core_ms, memory_mib_s=memory_mib_s, charged_ms=charged_ms, extra_ms=extra_ms)


def _next_reset_unix_s(settings: ClusterSettings, key: UsageKey) -> float:
    """Return the first reset after the start of a row that applies to its user, account or QOS."""
    qos = qos_setting(settings, key.qos)
    resets = (key.reset_unix_s(settings), qos.usage_reset_unix_s if qos is not None else 0)
    return min((reset for reset in resets if reset > key.start_unix_s), default=inf)


class DaySums:
    """Sums the days of one ledger, and caches the sums of the past days."""

    def __init__(self, settings: ClusterSettings) -> None:
        self._settings = settings
        self._past: dict[int, Day] = {}
        self._half_life_s = 0.0
        self._sums: list[tuple[UsageKey, UsageSum]] = []
        """Each sum with the key of its first row."""

    def sums(self, days: Mapping[int, Day], unix_s: float) -> Steps[list[UsageSum]]:
        """Return the sums of the days as they are at the first step. Days before that of `unix_s` must not change."""
        today = unix_s // DAY_S
        past = {number: day for number, day in days.items() if number < today}
        recent = [day.rows() for number, day in days.items() if number >= today]
        half_life_s = self._settings.ranking.half_life_s
        cached = self._sums
        is_cached = (past, half_life_s) == (self._past, self._half_life_s)
        if not is_cached or (yield from self._spans_reset(cached)):
            cached = yield from self._sum_past(past, half_life_s)
            self._past, self._half_life_s, self._sums = past, half_life_s, cached
        sums = [past_sum for _, past_sum in cached]

        def add_recent(batch: list[tuple[str, UsageTotals]]) -> None:
            sums.extend(UsageSum(UsageKey.decode(key), used, used) for key, used in batch)

        yield from in_steps((row for rows in recent for row in rows.items()), KEYS_PER_STEP, add_recent)
        return sums

    def _spans_reset(self, sums: list[tuple[UsageKey, UsageSum]]) -> Steps[bool]:
        """Return whether a sum has rows from before and after a reset."""
        spanning: list[UsageKey] = []

        def check(batch: list[tuple[UsageKey, UsageSum]]) -> None:
            for first, past_sum in batch:
                if _next_reset_unix_s(self._settings, first) <= past_sum.key.start_unix_s:
                    spanning.append(first)

        yield from in_steps(sums, KEYS_PER_STEP, check)
        return bool(spanning)

    def _sum_past(self, past: Mapping[int, Day], half_life_s: float) -> Steps[list[tuple[UsageKey, UsageSum]]]:
        daily_decay = UsageKey(day=0, account="", user="").decay(1.5 * DAY_S, half_life_s)
        runs: list[_Run] = []
        latest: dict[str, _Run] = {}
        sums: list[tuple[UsageKey, UsageSum]] = []

        def add(batch: list[tuple[int, str, UsageTotals]]) -> None:
            for day, key, used in batch:
                _, _, payer = key.partition("/")
                run = latest.get(payer)
                if run is None or day * DAY_S >= run.until_unix_s:
                    run = latest[payer] = _Run(UsageKey.decode(key), self._settings)
                    runs.append(run)
                run.add(day, used, daily_decay)

        yield from in_steps(_rows_in_order(past), ROWS_PER_STEP, add)
        yield from in_steps(runs, KEYS_PER_STEP, lambda batch: sums.extend((run.first, run.sum()) for run in batch))
        return sums


def _rows_in_order(days: Mapping[int, Day]) -> Iterator[tuple[int, str, UsageTotals]]:
    for number in sorted(days):
        for key, used in days[number].rows().items():
            yield number, key, used


def rows_of(days: Iterable[Day], user: str = "") -> Iterator[tuple[UsageKey, UsageTotals]]:
    """Yield the rows of some days, for one user or for all."""
    for day in days:
        for text, used in day.rows().items():
            if user not in text:  # This is much faster than decoding the key.
                continue
            key = UsageKey.decode(text)
            if user in ("", key.user):
                yield key, used
