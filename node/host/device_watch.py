"""Keeps a node's devices up to date while the agent runs.

Vendors' toolkits write their CDI specs and create device files during boot, possibly after the agent has started. They
rewrite the specs after a driver upgrade.
"""

import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path

import trio

from node.base import logs
from node.host.devices.cdi import SPEC_DIRECTORIES, read_kinds, spec_files
from node.host.devices.device_instances import Instances, amounts, describe_instances, usable
from node.host.errors import HostError

POLL_INTERVAL_S = 5.0
DEVICE_DIRECTORIES = (Path("/dev"), Path("/dev/dri"), Path("/dev/nvidia-caps"))

log = logs.get("devices")


class DeviceWatch:
    """Reads the devices again whenever a CDI spec or a device directory changes, or a library appears or disappears.

    `extra` and `find` are passed to `describe_instances`.
    """

    def __init__(self, extra: Mapping[str, str], *, find: bool, directories: Sequence[Path] = SPEC_DIRECTORIES) -> None:
        self._extra = extra
        self._find = find
        self._directories = directories
        self._versions: dict[Path, tuple[int, ...]] = {}
        self._missing: set[str] = set()
        self.assignable: frozenset[str] = frozenset()
        """The numbers of all devices that the node has listed. A running job can still hold one that is withdrawn."""
        self.instances: Instances = {}
        self.instances = self._read_if_changed()

    async def run(self, apply: Callable[[Instances], Awaitable[None]]) -> None:
        """Call `apply` after each change, until cancelled. If it raises HostError, the next poll retries it."""
        if not self._find and all(text.isdigit() for text in self._extra.values()):
            return
        while True:
            await trio.sleep(POLL_INTERVAL_S)
            try:
                instances = await trio.to_thread.run_sync(self._read_if_changed, abandon_on_cancel=True)
                if instances != self.instances:
                    await apply(instances)
                    self.instances = instances
                    log.info("this node's devices have changed", offered=str(amounts({}, instances)))
            except (HostError, OSError) as error:
                self._versions = {}
                log.warning("cannot update this node's devices", why=str(error))

    def _read_if_changed(self) -> Instances:
        versions = {path: _version(path) for path in (*spec_files(self._directories), *DEVICE_DIRECTORIES)}
        mounted: set[Path] = set()
        for instances in self.instances.values():
            mounted.update(file.path for instance in instances for file in instance.edits.files)
        if (
            versions == self._versions
            and all(map(os.path.exists, mounted))
            and not any(map(os.path.exists, self._missing))
        ):
            return self.instances
        self._versions = versions
        described = describe_instances(self._extra, read_kinds(self._directories), find=self._find)
        devices = [instance for instances in described.values() for instance in instances]
        self.assignable |= {file.number for device in devices for file in device.edits.devices}
        missing = (path for device in devices for path in device.edits.missing)
        self._missing = {path for path in missing if not os.path.exists(path)}
        return usable(described)


def _version(path: Path) -> tuple[int, ...]:
    """Return a value that changes with the file. It is empty for a file that is missing or inaccessible."""
    try:
        status = os.stat(path)
    except OSError:
        return ()
    return status.st_ino, status.st_size, status.st_ctime_ns
