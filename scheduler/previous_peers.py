"""Exchange settings, services and schedules with nodes of the previous release, until the cluster version rises.

Those nodes take no part in the store's replication. They gossip a digest of each table, and send entries or lists of
versions to the nodes whose digest differs. Upgraded nodes do the same meanwhile, which is harmless among themselves.
"""

from __future__ import annotations

from typing import Any

from scheduler.core.effects import Effects
from scheduler.core.records import SCHEDULES, SERVICES, SETTINGS
from scheduler.core.versioned_map import version_key
from scheduler.model.actions import Publish
from scheduler.model.messages import ScheduleUpdate, ScheduleVersions, ServiceUpdate, ServiceVersions, SettingsSync
from scheduler.settings.objects import ObjectTable
from scheduler.settings.shared import Component, Shared

ENTRIES_PER_ITEM = 100
_VERSIONS: dict[str, Any] = {SERVICES: ServiceVersions, SCHEDULES: ScheduleVersions}
_UPDATES: dict[str, Any] = {SERVICES: ServiceUpdate, SCHEDULES: ScheduleUpdate}


class PreviousPeers(Component):
    def __init__(self, shared: Shared, tables: dict[str, ObjectTable[Any]]) -> None:
        super().__init__(shared)
        self._tables = tables
        self._published: dict[str, bytes] = {}
        self._digests: dict[tuple[str, str], bytes] = {}
        """The gossiped digests by node and table."""
        self._timers.handle(previous_peers=self.on_timer)

    @property
    def _is_needed(self) -> bool:
        return not self._cluster_version.allows(5)

    def on_gossip(self, fx: Effects, node: str, table: str, digest: bytes) -> None:
        if self._is_needed:
            self._digests[node, table] = digest
            self._timers.set_if_unset(("previous_peers", None), fx.now + self._config.settings_interval_s)
            self._compare(fx, node, table)

    def on_timer(self, fx: Effects) -> None:
        """Repeat the exchanges that have failed."""
        if not self._is_needed:
            self._digests.clear()
            return
        for node, table in self._digests:
            if self._view.alive(node):
                self._compare(fx, node, table)
        self._timers.set(("previous_peers", None), fx.now + self._config.settings_interval_s)

    def on_settings(self, fx: Effects, node: str, sync: SettingsSync) -> None:
        self._tables[SETTINGS].share(fx, sync.entries, announce=False)
        if sync.wants_reply and sync.digest != self._tables[SETTINGS].map.digest:
            self._send_settings(fx, node, wants_reply=False)

    def on_update(self, fx: Effects, _node: str, message: ServiceUpdate | ScheduleUpdate) -> None:
        table = SERVICES if isinstance(message, ServiceUpdate) else SCHEDULES
        self._tables[table].share(fx, [message.entry], announce=False)

    def on_versions(self, fx: Effects, node: str, message: ServiceVersions | ScheduleVersions) -> None:
        """Send the definitions that are newer here, and request those that are newer on the other node."""
        table = SERVICES if isinstance(message, ServiceVersions) else SCHEDULES
        theirs = {key: (version, author) for key, version, author in message.known}
        mine = {entry.name: entry for entry in self._tables[table].map.entries()}
        for key, entry in mine.items():
            if theirs.get(key, (0, 0)) < version_key(entry):
                fx.send(node, _UPDATES[table](entry))
        if message.wants_reply and any(key not in mine or version_key(mine[key]) < theirs[key] for key in theirs):
            self._send_versions(fx, node, table, wants_reply=False)

    def flush(self, fx: Effects) -> None:
        """Send this node's own changes, and publish the digests that have changed."""
        for name, table in self._tables.items():
            written, table.written = table.written, []
            if not self._is_needed:
                continue
            for entry in written if name in _UPDATES else ():
                for node in self._view.alive_nodes():
                    if node != self._me:
                        fx.send(node, _UPDATES[name](entry))
            if self._published.get(name) != table.map.digest:
                self._published[name] = table.map.digest
                fx.act(Publish(name, table.map.digest))

    def _compare(self, fx: Effects, node: str, table: str) -> None:
        if self._digests[node, table] == self._tables[table].map.digest:
            return
        if table == SETTINGS:
            self._send_settings(fx, node, wants_reply=True)
        else:
            self._send_versions(fx, node, table, wants_reply=True)

    def _send_versions(self, fx: Effects, node: str, table: str, *, wants_reply: bool) -> None:
        versions = tuple((each.name, *version_key(each)) for each in self._tables[table].map.entries())
        fx.send(node, _VERSIONS[table](versions, wants_reply))

    def _send_settings(self, fx: Effects, node: str, *, wants_reply: bool) -> None:
        settings = self._tables[SETTINGS].map
        entries = settings.entries()
        for start in range(0, len(entries) or 1, ENTRIES_PER_ITEM):
            part, is_last = tuple(entries[start : start + ENTRIES_PER_ITEM]), start + ENTRIES_PER_ITEM >= len(entries)
            fx.send(node, SettingsSync(part, settings.digest, wants_reply and is_last))
