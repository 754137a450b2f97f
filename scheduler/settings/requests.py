"""Handle operators' changes of the cluster's settings, which scheduler/model/settings.py defines."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, override

import msgspec

from scheduler.core.effects import Effects
from scheduler.core.records import SETTINGS, Rows
from scheduler.core.versioned_map import version_key
from scheduler.migrations import settings as migrations
from scheduler.model.errors import InvalidSpec
from scheduler.model.events import SetSetting
from scheduler.model.formatting import did_you_mean
from scheduler.model.notice import Notice, NoticeKind, format_notice_text
from scheduler.model.settings import AnySetting, Reservation, SettingEntry, gated_fields
from scheduler.settings.associations import check_references
from scheduler.settings.objects import ObjectTable, Proposal
from scheduler.settings.shared import Shared


class SettingsTable(ObjectTable[SettingEntry]):
    def __init__(self, shared: Shared) -> None:
        super().__init__(shared, SETTINGS, SettingEntry, shared.settings)
        self.settings = shared.settings
        self._unconverted: dict[str, tuple[SettingEntry, bytes]] = {}
        """Each entry with its stored row, which stays as it is for release 0.10 until cluster version 11."""

    @override
    def restore(self, fx: Effects, rows: Rows) -> None:
        self.share(fx, self._read(rows.get(SETTINGS, {}).values()), announce=False)
        super().restore(fx, {})
        self.convert_rows(fx)

    @override
    def on_stored(self, fx: Effects, values: Iterable[bytes]) -> None:
        self.merge(fx, self._read(values))
        self.convert_rows(fx)

    def _read(self, rows: Iterable[bytes]) -> list[SettingEntry]:
        decoded = [(migrations.decode_setting(row), row) for row in rows]
        for entry, row in decoded:
            known = self._unconverted.get(entry.name)
            if known is None or version_key(entry) > version_key(known[0]):
                self._unconverted[entry.name] = entry, row
        return [entry for entry, _ in decoded]

    @override
    def merge(self, fx: Effects, entries: list[SettingEntry]) -> list[SettingEntry]:
        newer = super().merge(fx, entries)
        if not self._cluster_version.allows(11):
            self._unconverted |= {entry.name: (entry, self._row(fx, entry)) for entry in newer}
        return newer

    @override
    def _row(self, fx: Effects, entry: SettingEntry) -> bytes:
        known, row = self._unconverted.get(entry.name, (None, b""))
        if known == entry:
            return row
        if self._cluster_version.allows(11):
            return fx.row(entry)
        return migrations.previous_row(fx.row(entry), replaced_row=row)

    def convert_rows(self, fx: Effects) -> None:
        """Store the entries of earlier releases in the current form, as soon as the cluster version allows that.

        All nodes compute the same amendment, which loses to any concurrent change of an operator.
        """
        if not self._cluster_version.allows(11):
            return
        unconverted, self._unconverted = self._unconverted, {}
        amended = [
            msgspec.structs.replace(entry, version=entry.version + 1)
            for entry, row in unconverted.values()
            if self.map.entry(entry.name) == entry and migrations.has_earlier_fields(row)
        ]
        self.share(fx, amended, announce=False)

    def unconverted_fields(self, name: str) -> dict[str, Any]:
        """Return the fields of a setting as release 0.10 reads them, while the cluster version is 10."""
        _, row = self._unconverted.get(name, (None, b""))
        return migrations.stored_fields(row)

    @contextmanager
    def draft(self) -> Iterator[None]:
        """Check each change within this context as if the earlier ones had been applied. None is applied."""
        applied = self.settings
        self.settings = applied.copy()
        try:
            yield
        finally:
            self.settings = applied

    def on_set(self, fx: Effects, event: SetSetting) -> Proposal:
        """Check an operator's change. Raises InvalidSpec if the setting is invalid."""
        old_entry = self.settings.entry(event.name)
        old = old_entry.value if old_entry is not None else None
        if isinstance(event.value, Reservation):
            self._check_nodes(event.value, old)
        entry = self.settings.new_entry(event.name, event.value, self._number, event.unix_s)
        check_references(self.settings, event.name, event.value)
        if event.value is not None:
            for field, since in gated_fields(event.value).items():
                self._cluster_version.require(since, field)
            if not migrations.has_previous_form(event.value):
                self._cluster_version.require(11, "this value of resources_max")
        if event.value is None:
            fx.notify(Notice(NoticeKind.SETTING_REMOVED, f"{event.name} removed", by=event.by))
        else:
            text = format_notice_text(f"{event.name} set", _describe_changes(old, event.value))
            fx.notify(Notice(NoticeKind.SETTING_CHANGED, text, by=event.by))
        if self.settings is not self.map:  # This is a draft.
            self.settings.merge([entry], event.unix_s)
        return Proposal(self, entry)

    def _check_nodes(self, value: Reservation, old: AnySetting | None) -> None:
        """Raise InvalidSpec if a reservation adds a node that is not known in the cluster."""
        node_names = {node.name for node in self._view.nodes()}
        already_reserved = old.nodes if isinstance(old, Reservation) else ()
        for name in value.nodes:
            if name not in node_names and name not in already_reserved:
                raise InvalidSpec("nodes", name, f"This cluster has no such node.{did_you_mean(name, node_names)}")


def _describe_changes(old: AnySetting | None, new: AnySetting) -> str:
    """Describe the fields that differ from the old setting, or from the defaults if there is no old setting."""
    defaults = {
        field.name: field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        for field in msgspec.structs.fields(new)
    }
    before = defaults if old is None else msgspec.structs.asdict(old)
    changes = [
        f"{name} {msgspec.json.encode(value).decode()}"
        for name, value in msgspec.structs.asdict(new).items()
        if value != before.get(name)
    ]
    return ", ".join(changes)
