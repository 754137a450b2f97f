"""The store's table of the settings in node/config/host_settings.py."""

import msgspec
import trio

from node.config.host_settings import ApplicationCatalogue, Gateway, HostSetting, HostVolume
from node.store.store import Store
from node.store.tables import Kind, Table


class Entry(msgspec.Struct, frozen=True):
    value: HostSetting


HOST_SETTINGS = Kind("host-settings", Entry)


class HostSettings(Table[Entry]):
    """The settings by KIND/NAME."""

    def __init__(self, store: Store) -> None:
        super().__init__(store, HOST_SETTINGS)
        self.changed = trio.Event()
        """Set and replaced at each change. Take it before you read the settings, so that no change is missed."""
        self.subscribe(lambda _: self._on_change())

    def _on_change(self) -> None:
        self.changed.set()
        self.changed = trio.Event()

    def settings(self) -> dict[str, HostSetting]:
        return {name: entry.value for name, entry in self.items()}

    def volumes(self) -> dict[str, HostVolume]:
        """Return the host volumes that the cluster defines, by name."""
        settings = self.settings().items()
        return {name.partition("/")[2]: value for name, value in settings if isinstance(value, HostVolume)}

    def gateway(self) -> Gateway:
        return next((entry.value for entry in self.entries() if isinstance(entry.value, Gateway)), Gateway())

    def catalogue_text(self) -> str:
        return next((entry.value.text for entry in self.entries() if isinstance(entry.value, ApplicationCatalogue)), "")
