"""Replicate the cluster's settings between nodes and store them in the local ledger.

Every node gossips a digest of its settings. A node that receives a different digest sends its entries to that peer. The
peer merges them, and replies with its own entries if the digests still differ. A change therefore reaches all nodes
within a few gossip rounds, and a node that was offline catches up from any peer.

scheduler/model/settings.py defines the entries.
"""

from __future__ import annotations

import msgspec

from scheduler.core.effects import Effects
from scheduler.core.records import SETTINGS, Rows, read_table
from scheduler.model.actions import Publish
from scheduler.model.errors import InvalidSpec, OperationNotAllowed
from scheduler.model.events import SetSetting
from scheduler.model.formatting import did_you_mean
from scheduler.model.messages import SettingsSync
from scheduler.model.notice import Notice, NoticeKind, format_notice_text
from scheduler.model.settings import AnySetting, Reservation, SettingEntry, needs_accounting
from scheduler.placement.fit import first_unmet
from scheduler.placement.requirements import HAS_ACCOUNTING
from scheduler.settings.associations import check_references
from scheduler.settings.shared import Component, Shared

GOSSIP_KEY = "settings"
ENTRIES_PER_ITEM = 100
PEERS_PER_INTERVAL = 3
RELEASED_ENTRIES_MAX = 1_000
"""The number of entries that earlier releases can store."""

_encode = msgspec.msgpack.Encoder().encode


class SettingsReplicator(Component):
    """Keeps this node's copy of the settings in sync.

    `changes` counts the updates, so that other components can detect them.
    """

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._peer_digests: dict[str, bytes] = {}
        self._published = b""
        self.settings = shared.settings
        self.changes = 0
        self._timers.handle(settings=self.on_timer)

    def restore(self, fx: Effects, rows: Rows) -> None:
        self._merge(fx, read_table(rows, SETTINGS, SettingEntry).values())
        self._timers.set(("settings", None), fx.now + self._config.settings_interval_s)

    def on_set(self, fx: Effects, event: SetSetting) -> None:
        """Apply an operator's change. Raises InvalidSpec without changing anything if the setting is invalid."""
        known = self.settings.entry(event.name)
        old = known.value if known is not None else None
        if isinstance(event.value, Reservation):
            self._check_nodes(event.value, old)
        entry = self.settings.new_entry(event.name, event.value, self._number, event.unix_s)
        check_references(self.settings, event.name, event.value)
        if needs_accounting(event.value) or (known is None and len(self.settings.entries()) >= RELEASED_ENTRIES_MAX):
            self._require_upgraded(event.name)
        self._merge(fx, (entry,))
        if event.value is None:
            fx.notify(Notice(NoticeKind.SETTING_REMOVED, f"{event.name} removed", by=event.by))
        else:
            text = format_notice_text(f"{event.name} set", _describe_changes(old, event.value))
            fx.notify(Notice(NoticeKind.SETTING_CHANGED, text, by=event.by))

    def _require_upgraded(self, name: str) -> None:
        """Raise OperationNotAllowed if a live node would ignore a setting because of its release."""
        live = (node for node in self._view.nodes() if node.alive and node.report is not None)
        if earlier := sorted(node.name for node in live if not self._has_accounting(node.name)):
            raise OperationNotAllowed(
                f"Cannot set {name}: nodes with an earlier release would not enforce it. "
                f"Upgrade these nodes first: {', '.join(earlier[:10])}."
            )

    def _has_accounting(self, name: str) -> bool:
        node = self._view.get(name)
        return node is not None and node.report is not None and first_unmet((HAS_ACCOUNTING,), node.labels) is None

    def _check_nodes(self, value: Reservation, old: AnySetting | None) -> None:
        """Raise InvalidSpec if a reservation adds a node that is not known in the cluster."""
        known = {node.name for node in self._view.nodes()}
        known_before = old.nodes if isinstance(old, Reservation) else ()
        for name in value.nodes:
            if name not in known and name not in known_before:
                raise InvalidSpec("nodes", name, f"This cluster has no such node.{did_you_mean(name, known)}")

    def on_gossip(self, fx: Effects, node: str, digest: bytes) -> None:
        if digest == self.settings.digest:
            self._peer_digests.pop(node, None)
        else:
            self._peer_digests[node] = digest
            self._send_entries(fx, node, wants_reply=True)

    def on_settings_sync(self, fx: Effects, node: str, sync: SettingsSync) -> None:
        self._merge(fx, sync.entries)
        if sync.wants_reply and sync.digest != self.settings.digest:
            self._send_entries(fx, node, wants_reply=False)

    def on_timer(self, fx: Effects) -> None:
        """Discard expired entries, and resend the settings to a few of the peers whose digest still differs."""
        for name in self.settings.drop_expired(self._wall.unix_s(fx.now)):
            fx.delete(SETTINGS, name)
            self.changes += 1
        for node in [each for each in self._peer_digests if self._view.alive(each)][:PEERS_PER_INTERVAL]:
            digest = self._peer_digests.pop(node)
            if digest != self.settings.digest:
                self._peer_digests[node] = digest
                self._send_entries(fx, node, wants_reply=True)
        self._timers.set(("settings", None), fx.now + self._config.settings_interval_s)

    def flush(self, fx: Effects) -> None:
        if self._published != self.settings.digest:
            self._published = self.settings.digest
            fx.act(Publish(GOSSIP_KEY, self._published))

    def _merge(self, fx: Effects, entries: object) -> None:
        for entry in self.settings.merge(entries, self._wall.unix_s(fx.now)):  # type: ignore[arg-type]
            fx.put(SETTINGS, entry.name, _encode(entry))
            self.changes += 1

    def _send_entries(self, fx: Effects, node: str, *, wants_reply: bool) -> None:
        entries = self.settings.entries()
        if not self._has_accounting(node):  # It would reject the whole message.
            entries = [each for each in entries if not needs_accounting(each.value)]
        for start in range(0, len(entries) or 1, ENTRIES_PER_ITEM):
            part = tuple(entries[start : start + ENTRIES_PER_ITEM])
            fx.send(
                node, SettingsSync(part, self.settings.digest, wants_reply and start + ENTRIES_PER_ITEM >= len(entries))
            )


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
