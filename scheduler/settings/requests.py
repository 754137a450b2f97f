"""Handle operators' changes of the cluster's settings, which scheduler/model/settings.py defines."""

from collections.abc import Iterator
from contextlib import contextmanager

import msgspec

from scheduler.core.effects import Effects
from scheduler.core.records import SETTINGS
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
