"""This node's replica of the cluster settings."""

from collections.abc import Callable, Hashable, Iterable, Iterator
from functools import wraps
from typing import Any, Concatenate, cast

from scheduler.core.versioned_map import TOMBSTONE_TTL_S, VersionedMap, next_version
from scheduler.model.errors import InvalidSpec
from scheduler.model.setting_checks import check_setting
from scheduler.model.settings import (
    DEFAULT_POLICY,
    DEFAULT_POWER,
    DEFAULT_RANKING,
    KINDS,
    NO_PREEMPTION,
    AnySetting,
    Policy,
    Power,
    Preemption,
    Ranking,
    Reservation,
    Setting,
    SettingEntry,
)

ENTRIES_MAX = 10_000
CACHED_MAX = 50_000
"""The number of results that are cached for each function that is `derived` from the settings."""
_PREFIXES = {kind: f"{tag}/" for tag, kind in KINDS.items()}


class ClusterSettings(VersionedMap[SettingEntry]):
    """The local replica of the settings.

    Read it with `get` and `of_kind`, and change it with `new_entry` and `merge`.
    """

    def __init__(self, entries_max: int = ENTRIES_MAX) -> None:
        super().__init__(entries_max)
        self.cache: dict[object, dict[Hashable, Any]] = {}
        """The results of `derived` functions for the current entries."""

    def copy(self) -> ClusterSettings:
        settings = ClusterSettings(self._entries_max)
        settings.store_newer(self.entries(), lambda _: True)
        return settings

    def merge(self, entries: Iterable[SettingEntry], unix_s: float) -> list[SettingEntry]:
        merged = super().merge(entries, unix_s)
        if merged:
            self.cache.clear()
        return merged

    def drop_expired(self, unix_s: float) -> list[str]:
        names = super().drop_expired(unix_s)
        if names:
            self.cache.clear()
        return names

    def get[S: Setting](self, kind: type[S], name: str) -> S | None:
        entry = self._entries.get(_PREFIXES[kind] + name)
        if entry is not None and isinstance(entry.value, kind):
            return entry.value
        return None

    def of_kind[S: Setting](self, kind: type[S]) -> Iterator[tuple[str, S]]:
        return iter(cast("list[tuple[str, S]]", _of_kind(self, kind)))

    @property
    def ranking(self) -> Ranking:
        return self.get(Ranking, "default") or DEFAULT_RANKING

    @property
    def preemption(self) -> Preemption:
        return self.get(Preemption, "default") or NO_PREEMPTION

    @property
    def policy(self) -> Policy:
        return self.get(Policy, "default") or DEFAULT_POLICY

    @property
    def power(self) -> Power:
        return self.get(Power, "default") or DEFAULT_POWER

    def new_entry(self, name: str, value: AnySetting | None, author: int, unix_s: float) -> SettingEntry:
        """Return a new entry that supersedes the current one. Raises InvalidSpec if the change is not valid."""
        check_setting(name, value)
        old = self._entries.get(name)
        if old is None and value is None:
            raise InvalidSpec("name", name, "No setting has this name.")
        if old is None and self.full:
            raise InvalidSpec("name", name, f"The cluster already has the maximum of {ENTRIES_MAX} settings.")
        forget_unix_s = unix_s + TOMBSTONE_TTL_S if value is None else _forget_unix_s(value)
        return SettingEntry(name, next_version(old, unix_s), author, value, forget_unix_s)

    def accepts(self, entry: SettingEntry) -> bool:
        """Return whether the entry is valid in this release."""
        try:
            check_setting(entry.name, entry.value)
        except InvalidSpec:
            return False
        return True


def derived[**P, R](
    function: Callable[Concatenate[ClusterSettings, P], R],
) -> Callable[Concatenate[ClusterSettings, P], R]:
    """Cache a function of the settings and of hashable arguments until the settings change.

    Callers must not modify the result.
    """

    @wraps(function)
    def cached(settings: ClusterSettings, /, *arguments: P.args, **keywords: P.kwargs) -> R:
        key = (arguments, *keywords.items())
        try:
            result: R = settings.cache[function][key]
        except KeyError:
            result = function(settings, *arguments, **keywords)
            results = settings.cache.setdefault(function, {})
            if len(results) >= CACHED_MAX:
                results.clear()
            results[key] = result
        return result

    return cached


@derived
def _of_kind(settings: ClusterSettings, kind: type) -> list[tuple[str, object]]:
    return [
        (entry.name.partition("/")[2], entry.value) for entry in settings.entries() if isinstance(entry.value, kind)
    ]


def _forget_unix_s(value: AnySetting) -> float:
    if not isinstance(value, Reservation):
        return 0.0
    return value.end_unix_s + TOMBSTONE_TTL_S
