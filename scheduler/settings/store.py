"""This node's replica of the cluster settings."""

from __future__ import annotations

from collections.abc import Iterator

from scheduler.core.versioned_map import TOMBSTONE_TTL_S, VersionedMap, next_version
from scheduler.model.errors import InvalidSpec
from scheduler.model.settings import (
    NO_PREEMPTION,
    AnySetting,
    Preemption,
    Ranking,
    Reservation,
    S,
    SettingEntry,
    check_setting,
)

ENTRIES_MAX = 1_000


class ClusterSettings(VersionedMap[SettingEntry]):
    """The local replica of the settings.

    Read it with `get` and `of_kind`, and change it with `new_entry` and `merge`.
    """

    def __init__(self, entries_max: int = ENTRIES_MAX) -> None:
        super().__init__(entries_max)

    @property
    def empty(self) -> bool:
        return not self._entries

    def get(self, kind: type[S], name: str) -> S | None:
        entry = self._entries.get(f"{kind.__struct_config__.tag}/{name}")
        return entry.value if entry is not None and isinstance(entry.value, kind) else None

    def of_kind(self, kind: type[S]) -> Iterator[tuple[str, S]]:
        for entry in self._entries.values():
            if isinstance(entry.value, kind):
                yield entry.name.partition("/")[2], entry.value

    @property
    def ranking(self) -> Ranking:
        return self.get(Ranking, "default") or Ranking()

    @property
    def preemption(self) -> Preemption:
        return self.get(Preemption, "default") or NO_PREEMPTION

    def new_entry(self, name: str, value: AnySetting | None, author: int, unix_s: float) -> SettingEntry:
        """Return a new entry that supersedes the current one. Raises InvalidSpec if the change is not valid."""
        check_setting(name, value)
        old = self._entries.get(name)
        if old is None and (value is None or self.full):
            raise InvalidSpec(
                "name",
                name,
                (
                    "No setting has this name."
                    if value is None
                    else f"The cluster already has the maximum of {ENTRIES_MAX} settings."
                ),
            )
        forget = unix_s + TOMBSTONE_TTL_S if value is None else _forget_unix_s(value)
        return SettingEntry(name, next_version(old, unix_s), author, value, forget)

    def accepts(self, entry: SettingEntry) -> bool:
        """Return whether the entry is valid in this release."""
        try:
            check_setting(entry.name, entry.value)
        except InvalidSpec:
            return False
        return True


def _forget_unix_s(value: AnySetting) -> float:
    return value.end_unix_s + TOMBSTONE_TTL_S if isinstance(value, Reservation) else 0.0
